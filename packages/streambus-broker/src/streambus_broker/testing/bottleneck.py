"""A simulated network link of limited bandwidth, which its connections share equally."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    Forward = Callable[[bytes | None], None]

_SEGMENT_S = 0.01
_SEGMENT_BYTES_MIN = 1460


class Bottleneck:
    """Transmits one segment of each connection in turn, so a large write arrives gradually.

    Args:
        bytes_per_s: The bandwidth.
        call_later: Schedules a network event.

    Attributes:
        sent_bytes: The bytes transmitted so far.
    """

    def __init__(
        self, bytes_per_s: float, call_later: Callable[[float, Callable[[], None]], None]
    ) -> None:
        self.sent_bytes = 0
        self._bytes_per_s = bytes_per_s
        self._call_later = call_later
        self._segment_bytes = max(_SEGMENT_BYTES_MIN, int(bytes_per_s * _SEGMENT_S))
        self._queues: dict[Forward, deque[bytes | None]] = {}  # in the order of their turns

    def send(self, forward: Forward, piece: bytes | None) -> None:
        """Queue a connection's data, or None for its end; ``forward`` receives each segment."""
        is_idle, size = not self._queues, self._segment_bytes
        self._queues.setdefault(forward, deque()).extend(
            [piece[at : at + size] for at in range(0, len(piece), size)] if piece else [None]
        )
        if is_idle:
            self._begin_segment()

    def discard(self, forward: Forward) -> None:
        """Drop the unsent data of a connection that was reset."""
        if forward in self._queues:
            self._queues[forward].clear()

    def _begin_segment(self) -> None:
        queue = next(iter(self._queues.values()))
        size = len(queue[0] or b"") if queue else 0
        self.sent_bytes += size
        self._call_later(size / self._bytes_per_s, self._end_segment)

    def _end_segment(self) -> None:
        forward = next(iter(self._queues))
        if queue := self._queues.pop(forward):
            forward(queue.popleft())
        if queue:
            self._queues[forward] = queue
        if self._queues:
            self._begin_segment()
