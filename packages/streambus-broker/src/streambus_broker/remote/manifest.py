"""Manifests, which list the segments of a remote log. Pure.

A remote log is a tree of extents: a manifest lists older manifests and segments, and a segment's
index lists chunks. Each extent clips its children, so a range can shrink without a rewrite.
See ``docs/formats/tiering.md``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

FORMAT_VERSION = 1
SEGMENTS_MAX = 1024


class Extent(NamedTuple):
    """A range of offsets in a stored manifest, segment or chunk.

    Attributes:
        name: The object's name.
        start_offset: The first offset.
        end_offset: The offset after the last record.
        size_bytes: The size of the batches.
        max_timestamp_ms: Their largest timestamp; -1 if all are markers. The arrival time replaces
            a missing or future timestamp.
        marker_count: The number of control batches.
        position: Where a chunk, or a segment's index, begins in the object.
        stored_bytes: The length of that chunk or index; 0 for a manifest.
        is_clipped: Whether the size, timestamp and count include batches outside the range.
    """

    name: str
    start_offset: int
    end_offset: int
    size_bytes: int
    max_timestamp_ms: int
    marker_count: int
    position: int = 0
    stored_bytes: int = 0
    is_clipped: bool = False


def clip(extents: Iterable[Extent], start: int, end: int) -> tuple[Extent, ...]:
    """The parts of extents that lie between two offsets."""
    kept = []
    for each in extents:
        if start <= each.start_offset and each.end_offset <= end:
            kept.append(each)
        elif (low := max(start, each.start_offset)) < (high := min(end, each.end_offset)):
            kept.append(each._replace(start_offset=low, end_offset=high, is_clipped=True))
    return tuple(kept)


def summarize(name: str, extents: Sequence[Extent]) -> Extent:
    """The extent that covers one or more consecutive extents."""
    return Extent(
        name,
        extents[0].start_offset,
        extents[-1].end_offset,
        sum(each.size_bytes for each in extents),
        max(each.max_timestamp_ms for each in extents),
        sum(each.marker_count for each in extents),
        is_clipped=any(each.is_clipped for each in extents),
    )


class Manifest(NamedTuple):
    """One version of a remote log.

    Attributes:
        epochs: Each leader epoch with its first offset, ascending.
        older: Full manifests, whose own segments precede ``segments``.
        segments: The newest segments, ascending.
    """

    epochs: tuple[tuple[int, int], ...] = ()
    older: tuple[Extent, ...] = ()
    segments: tuple[Extent, ...] = ()

    def clipped(self, start: int, end: int) -> Manifest:
        """The part between two offsets. Earlier leader epochs are kept, as in a local log."""
        epochs = tuple(each for each in self.epochs if each[1] < end)
        return Manifest(epochs, clip(self.older, start, end), clip(self.segments, start, end))

    def extended(self, name: str, segment: Extent, epochs: Iterable[tuple[int, int]]) -> Manifest:
        """The next version, with one more segment.

        Args:
            name: The name under which this version is stored.
            segment: The new segment.
            epochs: The leader's epochs with their first offsets; it may lack the oldest.
        """
        latest = self.epochs[-1][0] if self.epochs else -1
        newer = tuple(each for each in epochs if each[0] > latest and each[1] < segment.end_offset)
        older, segments = self.older, self.segments
        if len(segments) >= SEGMENTS_MAX:
            older, segments = (*older, summarize(name, segments)), ()
        return Manifest(self.epochs + newer, older, (*segments, segment))
