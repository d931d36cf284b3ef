"""The retention decisions of tiered storage. Pure."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_broker.log.retention import Expiry

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.remote.manifest import Extent


def expiry_of(age_ms_max: int, bytes_max: int, now_ms: int | None, size_bytes: int) -> Expiry:
    """Turn limits, of which -1 means none, into the bounds for a log of some size."""
    return Expiry(
        None if age_ms_max < 0 or now_ms is None else now_ms - age_ms_max,
        size_bytes - bytes_max if 0 <= bytes_max < size_bytes else None,
    )


def expired_end(extents: Iterable[Extent], expiry: Expiry) -> int:
    """The offset after the leading extents that have expired entirely; 0 if there are none."""
    end, (before_ms, excess_bytes), size_bytes = 0, expiry, 0
    for each in extents:
        size_bytes += each.size_bytes
        is_old = before_ms is not None and each.max_timestamp_ms < before_ms
        if not is_old and size_bytes > (excess_bytes or 0):
            break
        end = each.end_offset
    return end


class CommitHistory:
    """The recent end offsets of one remote log, each with the time when this broker saw it."""

    def __init__(self) -> None:
        self._ends: deque[tuple[float, int]] = deque()

    def aged_end(self, end_offset: int, now_s: float, delay_s: float) -> int:
        """Record the present end; return the end that is at least ``delay_s`` old, or 0."""
        ends = self._ends
        while ends and ends[-1][1] > end_offset:  # a link has truncated the remote log
            ends.pop()
        if not ends or ends[-1][1] < end_offset:
            ends.append((now_s, end_offset))
        while len(ends) > 1 and ends[1][0] + delay_s <= now_s:
            ends.popleft()
        return ends[0][1] if ends[0][0] + delay_s <= now_s else 0
