"""The skip index: key ranges that scans found mostly deleted, and the keys that remain in them.

A scan that passes many deleted keys records the range and its live keys. Later scans look those
keys up instead of reading the range. The index describes content, not files, so flushes and
compactions do not affect it. It is kept only in memory, and may be discarded at any time.

Rules:

- Every live key in an indexed range is a candidate. A candidate need not be live.
- Writers only append their keys to a journal, and only once something is indexed. An index is
  immutable, and holds for one position of the journal. A reader adds the keys written between
  that position and its own snapshot.
- A reader shares its index with later readers by one assignment, without a lock. Losing that race
  loses work, never correctness.
- A change that bypasses the journal, such as a bulk load, replaces the journal.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING

from streambus_storage._read.sorted_keys import NO_KEYS, SortedKeys
from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

KEYS_MAX = 131_072
"""An index with more candidates is discarded, which limits its memory."""

RANGES_MAX = 16_384
"""An index with more ranges is discarded, because changing a range copies the bounds."""

LAG_WRITES_MAX = 32_768
"""An index that lags behind by more writes is discarded, rather than delay a reader."""

SPARE_KEYS = 256
"""Candidates that an index may hold beyond one for each deleted key that it skips."""


class SkipIndex(NamedTuple):
    """Key ranges, and the only keys that may be live in them. Immutable.

    Attributes:
        bounds: The start and stop of each range, ascending.
        keys: The candidates.
        position: The number of journal entries that the index accounts for.
        skipped: The deleted keys that were read to build the index.
    """

    bounds: list[bytes]
    keys: SortedKeys
    position: int
    skipped: int

    def covers(self, low: bytes, high: bytes, reverse: bool) -> bool:
        """Report whether a scan of [low, high) begins in an indexed range."""
        bounds = self.bounds
        return (bisect_left(bounds, high) if reverse else bisect_right(bounds, low)) % 2 == 1

    def candidates(
        self, low: bytes, high: bytes, count: int, reverse: bool
    ) -> tuple[bytes, bytes, list[bytes]]:
        """Return the bounds and up to ``count`` candidates of a covered scan's first part."""
        bounds, keys, _, _ = self
        if reverse:
            low = max(low, bounds[bisect_left(bounds, high) - 1])
        else:
            high = min(high, bounds[bisect_right(bounds, low)])
        found = keys.between(low, high, count + 1, reverse)
        if len(found) <= count:
            return low, high, found
        return (found[1], high, found[1:]) if reverse else (low, found[-1], found[:-1])

    def with_range(self, low: bytes, high: bytes, live: list[bytes], skipped: int) -> SkipIndex:
        """Return an index in which the candidates of [low, high) are exactly ``live``."""
        bounds, keys, position, before = self
        if len(bounds) > 2 * RANGES_MAX or keys.size > KEYS_MAX:
            bounds, keys = [], NO_KEYS
        keys = keys.replace(low, high, live)
        first, last = bisect_left(bounds, low), bisect_right(bounds, high)
        ends = ([] if first % 2 else [low]) + ([] if last % 2 else [high])
        if bounds[first:last] != ends:
            bounds = bounds.copy()
            bounds[first:last] = ends
        elif keys.size == self.keys.size:
            return self
        return SkipIndex(bounds, keys, position, before + skipped)

    def with_writes(self, journal: list[bytes], position: int) -> SkipIndex:
        """Return the index for a later position; an empty one if rebuilding it is cheaper."""
        bounds, keys, begin, skipped = self
        if bounds and position - begin <= LAG_WRITES_MAX:
            written = {key for key in journal[begin:position] if bisect_right(bounds, key) % 2}
            if not written:
                return SkipIndex(bounds, keys, position, skipped)
            if keys.size + len(written) <= min(KEYS_MAX, SPARE_KEYS + skipped):
                return SkipIndex(bounds, keys.union(sorted(written)), position, skipped)
        return SkipIndex([], NO_KEYS, position, 0)


_EMPTY = SkipIndex([], NO_KEYS, 0, 0)


class WriteJournal:
    """The recently written keys, and the index that new readers start from.

    Attributes:
        keys: The keys of puts and deletes in order, or None before `start`. Appended to under the
            write lock.
        since: The journal lists every write after this sequence number.
        index: The shared index.
    """

    __slots__ = ("index", "keys", "since")

    def __init__(self) -> None:
        self.keys: list[bytes] | None = None
        self.since = 0
        self.index = _EMPTY

    def start(self, sequence: int) -> None:
        """Record the writes after ``sequence``, unless already recording. Needs the write lock."""
        if self.keys is None:
            self.since = sequence
            self.keys = []

    def record(self, keys: list[bytes]) -> None:
        """Record written keys. Needs the write lock."""
        if self.keys is not None:
            self.keys += keys

    def latest(self) -> SkipIndex:
        """Return the shared index, updated with every recorded write. Needs no lock."""
        index, keys = self.index, self.keys
        if keys and index.position < len(keys):
            index = self.index = index.with_writes(keys, len(keys))
        return index

    def trimmed(self) -> WriteJournal:
        """Return a successor without the keys that the index accounts for. Needs the write lock."""
        successor, index = WriteJournal(), self.index
        if (
            self.keys is not None
            and index.bounds
            and len(self.keys) - index.position <= LAG_WRITES_MAX
        ):
            successor.keys = self.keys[index.position :]
            successor.index = index._replace(position=0)
        return successor


class SkipState:
    """The skip index of one snapshot. Thread-safe, because the index is replaced whole.

    Attributes:
        index: The index, which may lag behind the snapshot; see `current`.
    """

    __slots__ = ("_journal", "_position", "_sequence", "_start", "index")

    def __init__(
        self, journal: WriteJournal, sequence: int, start: Callable[[WriteJournal], None]
    ) -> None:
        """Capture ``journal`` under the write lock; ``start`` takes that lock and starts it."""
        self._journal = journal
        self._position = len(journal.keys or ())
        self._sequence = sequence
        self._start = start
        self.index = journal.index

    def current(self) -> SkipIndex:
        """Return the index as of the snapshot."""
        index = self.index
        if index.position < self._position:
            index = index.with_writes(self._journal.keys or [], self._position)
            self._share(index)
        return index

    def learn(self, low: bytes, high: bytes, live: list[bytes], skipped: int) -> None:
        """Record that the snapshot has only the keys ``live`` in [low, high)."""
        if self._journal.keys is None:
            self._start(self._journal)
        self._share(self.current().with_range(low, high, live, skipped))

    def written_since(self, journal: WriteJournal, limit: int) -> list[bytes] | None:
        """Return the keys written after the snapshot; None if unknown or more than the limit."""
        keys = journal.keys
        if journal is not self._journal or keys is None or journal.since > self._sequence:
            return None
        return keys[self._position :] if len(keys) - self._position <= limit else None

    def _share(self, index: SkipIndex) -> None:
        """Keep ``index``, and pass it on unless another reader's index saves more work."""
        journal = self._journal
        shared = journal.index
        if journal.since <= self._sequence and (
            shared is self.index
            or index.position + index.skipped > shared.position + shared.skipped
        ):
            journal.index = index
        self.index = index
