"""The log as the core sees it: the storage's entries, then the entries not yet durable.

Invariants::

    entries below ``offset``        are read from the storage; all of them are durable
    entries from ``offset`` on      are in ``tail``
    ``stable``                      the last durable index of *this* log; never counts an entry that
                                    was replaced, even when its old version was written (ABA)
    ``submitted``                      the last index that was put into a ``Write``
    offset - 1 <= stable <= handed <= last

While a received snapshot is being installed, ``base`` holds its metadata. Entries before the
snapshot are not read, and ``stable`` is 0 until the snapshot is durable.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_raft._model.entry import ENTRY_OVERHEAD_BYTES, Entry, limit_bytes
from streambus_raft.errors import CompactedError, UnavailableError

if TYPE_CHECKING:
    from streambus_raft._model.storage import LogReader, SnapshotMeta
    from streambus_raft._types import Index, Term


class Log:
    """Reads entries from a storage, and keeps the entries that the storage does not have yet."""

    def __init__(self, storage: LogReader) -> None:
        self.storage = storage
        self.last: Index = storage.last_index()
        self.last_term: Term = storage.term(self.last)
        self.offset: Index = self.last + 1
        self.tail: list[Entry] = []
        self.stable: Index = self.last
        self.submitted: Index = self.last
        self.base: SnapshotMeta | None = None
        # Writes in progress, oldest first: [sequence, last index that is durable after it].
        self._writes: deque[list[int]] = deque()

    def first(self) -> Index:
        """The first entry that can be read."""
        return self.storage.first_index() if self.base is None else self.base.index + 1

    def term(self, index: Index) -> Term:
        """The term of the entry at ``index``, which may be the last compacted one.

        Raises:
            CompactedError, UnavailableError: there is no such entry.
        """
        if index == self.last:
            return self.last_term
        if index >= self.offset:
            if index > self.last:
                raise UnavailableError(index, self.last)
            return self.tail[index - self.offset].term
        if self.base is not None:
            if index == self.base.index:
                return self.base.term
            raise CompactedError(index, self.base.index + 1)
        return self.storage.term(index)

    def matches(self, index: Index, term: Term) -> bool:
        """Whether this log has an entry of ``term`` at ``index``; every log matches at 0."""
        if index > self.last:
            return False
        try:
            return self.term(index) == term
        except CompactedError:
            return False

    def entries(self, start: Index, stop: Index, bytes_max: int) -> list[Entry]:
        """The entries from ``start`` to before ``stop``, within ``bytes_max``, but at least one.

        Raises:
            CompactedError: ``start`` was compacted.
        """
        # An entry costs at least its overhead, so no more than this many can fit.
        stop = min(stop, start + bytes_max // ENTRY_OVERHEAD_BYTES + 1)
        if start >= self.offset:
            first, last = start - self.offset, stop - self.offset
            part = self.tail if (first, last) == (0, len(self.tail)) else self.tail[first:last]
            chosen = limit_bytes(part, bytes_max)
            return chosen[:] if chosen is self.tail else chosen
        if start < self.first():
            raise CompactedError(start, self.first())
        return self.storage.entries(start, min(stop, self.offset), bytes_max)

    def append(self, entries: list[Entry]) -> None:
        """Add entries that follow the last one."""
        assert entries[0].index == self.last + 1
        self.tail.extend(entries)
        self.last = entries[-1].index
        self.last_term = entries[-1].term

    def append_command(self, term: Term, data: bytes) -> Index:
        """Add one entry of kind ``COMMAND``, and return its index."""
        self.last += 1
        self.last_term = term
        self.tail.append(Entry(self.last, term, 0, data))
        return self.last

    def truncate(self, start: Index) -> None:
        """Drop the entries from ``start`` on, which must exist."""
        if start > self.offset:
            del self.tail[start - self.offset :]
        else:
            self.tail.clear()
            self.offset = start
        self.last_term = self.term_before(start)
        self.last = start - 1
        self.submitted = min(self.submitted, self.last)
        self._clamp_stable(self.last)

    def term_before(self, start: Index) -> Term:
        """The term of the entry before ``start``."""
        return self.term(start - 1)

    def restore(self, meta: SnapshotMeta) -> None:
        """Discard all entries, and restart the log after the snapshot that is being installed."""
        self.base = meta
        self.tail.clear()
        self.offset = meta.index + 1
        self.last, self.last_term = meta.index, meta.term
        self.submitted = meta.index
        self._clamp_stable(0)

    def _clamp_stable(self, last: Index) -> None:
        self.stable = min(self.stable, last)
        for write in self._writes:
            write[1] = min(write[1], last)

    def take_unwritten(self, sequence: int) -> list[Entry]:
        """Return the unwritten entries, and assign them to the write numbered ``sequence``."""
        taken = self.tail[max(self.submitted + 1 - self.offset, 0) :]
        self.submitted = self.last
        self._writes.append([sequence, self.last])
        return taken

    def persisted(self, sequence: int) -> None:
        """Record that all writes up to ``sequence`` are durable: the storage has their entries."""
        while self._writes and self._writes[0][0] <= sequence:
            last = self._writes.popleft()[1]
            if self.base is not None and last >= self.base.index:
                self.base = None
            self.stable = max(self.stable, last)
        durable = self.stable + 1 - self.offset
        if durable > 0:
            del self.tail[:durable]
            self.offset += durable

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Whether a log with this last entry is at least as complete as this log (paper, 5.4.1)."""
        return last_term > self.last_term or (
            last_term == self.last_term and last_index >= self.last
        )

    def find_match_point(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Find the last entry at or before ``index`` whose term is at most ``term``.

        The leader's and follower's logs may match there. This lets one round trip skip a whole term
        instead of one entry (paper, end of 5.3).
        """
        index = min(index, self.last)
        while True:
            try:
                found = self.term(index)
            except CompactedError:
                return index, term
            if found <= term:
                return index, found
            index -= 1

    def find_conflict(self, entries: list[Entry]) -> int:
        """Count the ``entries`` that this log already has. The preceding entry must match."""
        if entries and entries[0].index == self.last + 1:
            return 0
        same = 0
        for entry in entries:
            if entry.index > self.last or self.term(entry.index) != entry.term:
                break
            same += 1
        return same
