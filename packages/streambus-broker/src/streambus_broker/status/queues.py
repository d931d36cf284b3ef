"""Decides which states of queues are health findings. Pure.

A busy queue often reaches its limits on locks and on blocked records, so those count only while no
record finishes. A condition's detail is just the group's name: the reason for a failed write may
name other topics, and DESCRIBE_QUEUE gives it to callers who may see the group.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_protocol import BrokerCondition, PartitionName

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_broker.network.steps import Steps
    from streambus_protocol import QueuePartitionStatus

_LASTING_S = 15.0
"""Longer than a failover."""
_NO_PROGRESS_S = 60.0
_RECENT_MS = 3_600_000


class QueueMonitor:
    """Measures how long the queue partitions of one broker have been in an abnormal state.

    Attributes:
        conditions: The findings of the last check, one for each code and group.
    """

    def __init__(self) -> None:
        self.conditions: tuple[BrokerCondition, ...] = ()
        self._since_s: dict[tuple[str, PartitionName, str, int], float] = {}
        self._given_up: dict[tuple[str, PartitionName], tuple[int, float]] = {}

    def check(
        self, statuses: Iterable[tuple[str, QueuePartitionStatus]], now_s: float, now_ms: int
    ) -> Steps[None]:
        """Update `conditions`; ``now_s`` is monotonic time, and ``now_ms`` wall-clock time."""
        since_s, given_up = {}, {}
        found: dict[tuple[str, str], list[PartitionName]] = {}
        for group, status in statuses:
            yield
            where = PartitionName(status.topic, status.partition)
            for code, after_s, progress in _symptoms(status, now_ms):
                key = group, where, code, progress
                since_s[key] = self._since_s.get(key, now_s)
                if now_s - since_s[key] >= after_s:
                    found.setdefault((code, group), []).append(where)
            if status.end_offset >= 0:  # this broker leads the partition
                at_s = _last_given_up_s(self._given_up.get((group, where)), status, now_s)
                given_up[group, where] = status.totals.given_up, at_s
                if (now_s - at_s) * 1000 < _RECENT_MS:
                    found.setdefault(("queue_records_given_up", group), []).append(where)
        self._since_s, self._given_up = since_s, given_up
        self.conditions = tuple(BrokerCondition(*key, tuple(found[key]), -1) for key in found)


def _last_given_up_s(
    known: tuple[int, float] | None, status: QueuePartitionStatus, now_s: float
) -> float:
    """When a record was last given up; ``known`` has the total and the result of the last check.

    The time is not stored. So a new leader warns again, unless the queue writes dead letters.
    """
    total = status.totals.given_up
    before, at_s = known or (total if status.totals.dead_lettered else 0, -math.inf)
    if not status.dead:  # they were redriven, or deleted
        return -math.inf
    return now_s if total and total != before else at_s


def _symptoms(status: QueuePartitionStatus, now_ms: int) -> Iterator[tuple[str, float, int]]:
    """Yield codes, each with the time that it must last, and a count whose change restarts it."""
    if status.error:  # the state cannot be loaded or stored
        yield "queue_state_failing", _LASTING_S, 0
    elif status.problem:  # the limit on failed records lasts only with a problem
        yield "queue_dead_letters_failing", _LASTING_S, 0
    elif status.limit == "waiting":
        yield "queue_waiting_limit", _LASTING_S, 0
    elif status.limit == "remote":
        yield "queue_remote_wait", _LASTING_S, 0
    elif status.limit in ("locks", "blocked"):
        yield f"queue_{status.limit}_limit", _NO_PROGRESS_S, sum(status.totals)
    if status.expired_ms >= 0 and now_ms - status.expired_ms < _RECENT_MS:
        yield "queue_records_expired", 0.0, 0
