"""Derives a consumer's health from its state. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_client._group.options import ConsumerHealth

if TYPE_CHECKING:
    from streambus_client._consumer.core import ConsumerCore
    from streambus_client._consumer.membership import Membership
    from streambus_client.errors import ClientError

STALLED_S = 60.0
"""A consumer that spends this long on one record is reported as stalled."""


def member_health(membership: Membership, now: float) -> ConsumerHealth:
    """The health of a group member."""
    busy_s = membership.busy_s(now)
    partitions = [where for where in membership.claims if membership.readable_claim(where)]
    state, reason = "reading", ""
    if not membership.topics:
        state, reason = "joining", "no topics are subscribed: call subscribe()"
    elif membership.problem is not None:
        state = "cut off" if membership.joined else "joining"
        reason = membership.problem
    elif busy_s >= STALLED_S:
        state = "stalled"
        reason = f"the application has been processing one record for {busy_s:.0f} s"
    elif not partitions and membership.unmatched:
        state, reason = "waiting", f"no topic matches {', '.join(membership.unmatched)}"
    elif not partitions:
        state, reason = "waiting", "all partitions are assigned to other members"
    return ConsumerHealth(state, reason, tuple(partitions), busy_s)


def standalone_health(core: ConsumerCore, unreachable: ClientError | None) -> ConsumerHealth:
    """The health of a consumer without a group."""
    partitions = tuple(core.fetcher.readers)
    if unreachable is not None:
        return ConsumerHealth("cut off", str(unreachable), partitions, 0.0)
    leaderless = core.fetcher.topics_without_leader(math.inf)
    if leaderless:
        return ConsumerHealth("cut off", f"no leader of {', '.join(leaderless)}", partitions, 0.0)
    return ConsumerHealth("reading", "", partitions, 0.0)
