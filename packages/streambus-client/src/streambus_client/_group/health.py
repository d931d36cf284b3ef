"""Derives a consumer's health from its state. Pure.

Any thread may call these functions while the consumer runs. So they, and the methods that they
call, change nothing and iterate only over copies.
"""

from __future__ import annotations

import math
import traceback
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streambus_client._group.options import ConsumerHealth

if TYPE_CHECKING:
    from streambus_client._consumer.core import ConsumerCore
    from streambus_client._consumer.membership import Membership
    from streambus_client.errors import ClientError

STALLED_S = 60.0
"""A consumer that spends this long on one record is reported as stalled."""
STALLED_ABORTS = 5
"""A record that has been in this many aborted transactions is reported until it is finished."""


@dataclass(slots=True)
class HandlerStatus:
    """The outcomes of a consumer's handlers. It holds no exception, which would pin its frames.

    Attributes:
        retrying: how many records, or batches, await a retry.
        failures: how often a handler has failed.
        dead_letters: how many dead letters were written.
        last_error: the position and error of the latest failure.
        ended: the health state and its reason, from the end of a run until the next read.
    """

    retrying: int = 0
    failures: int = 0
    dead_letters: int = 0
    last_error: str | None = None
    ended: tuple[str, str] | None = None


def describe_error(error: BaseException) -> str:
    """An exception's type and message, even if its ``__str__`` raises."""
    try:
        lines = traceback.format_exception_only(error)
    except ImportError, OSError:  # Python 3.15 imports a module here, which needs a descriptor
        lines = [repr(error)]
    return "".join(lines).strip()[:1000]


def member_health(
    membership: Membership, status: HandlerStatus, now: float, unavailable: str = ""
) -> ConsumerHealth:
    """The health of a group member."""
    busy_s = membership.busy_s(now)
    partitions = [where for where in list(membership.claims) if membership.readable_claim(where)]
    state, reason = "reading", ""
    if (ended := status.ended) is not None:
        state, reason = ended
    elif not membership.topics:
        state, reason = "joining", "no topics are subscribed: call subscribe()"
    elif (problem := membership.outage(now)) is not None:
        state = "cut off" if membership.joined else "joining"
        reason = problem
    elif busy_s >= STALLED_S:
        state = "stalled"
        reason = f"the application has been processing one record for {busy_s:.0f} s"
    elif membership.stalled(now):
        state, reason = "stalled", "the application has not read within handler_timeout_ms"
    elif not membership.may_read(now):
        state, reason = "cut off", "no heartbeat was acknowledged within the session timeout"
    elif partitions and unavailable:
        state, reason = "cut off", unavailable
    elif partitions and (problem := membership.commit_problem or _repeated_abort(membership)):
        state, reason = "stalled", problem
    elif not partitions and (unmatched := membership.reported_unmatched):
        state, reason = "waiting", f"no topic matches {', '.join(unmatched)}"
    elif not partitions:
        state, reason = "waiting", "all partitions are assigned to other members"
    return ConsumerHealth(
        state,
        reason,
        tuple(partitions),
        busy_s,
        retrying=status.retrying,
        failures=status.failures,
        dead_letters=status.dead_letters,
        last_error=status.last_error,
    )


def _repeated_abort(membership: Membership) -> str | None:
    for claim in list(membership.claims.values()):
        offset, count = claim.aborts
        if count >= STALLED_ABORTS and not claim.progress.is_finished(offset):
            return (
                f"{count} transactions were aborted from offset {offset} of {claim.where}: fix"
                " their error, or skip the failing record with `done(record)`"
            )
    return None


def standalone_health(core: ConsumerCore, unreachable: ClientError | None) -> ConsumerHealth:
    """The health of a consumer without a group."""
    partitions = tuple(core.fetcher.readers)
    if unreachable is not None:
        return ConsumerHealth("cut off", str(unreachable), partitions, 0.0)
    leaderless = core.fetcher.topics_without_leader(math.inf)
    if leaderless:
        return ConsumerHealth("cut off", f"no leader of {', '.join(leaderless)}", partitions, 0.0)
    if unavailable := core.fetcher.unavailable():
        return ConsumerHealth("cut off", unavailable, partitions, 0.0)
    return ConsumerHealth("reading", "", partitions, 0.0)
