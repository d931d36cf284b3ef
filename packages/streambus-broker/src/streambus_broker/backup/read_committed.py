"""Filters a saved log down to plain records and those of committed transactions. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.log.transactions import CONTROL, TRANSACTIONAL, is_committed, is_marker

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_protocol import BatchHeader


class CommittedBatchFilter:
    """Yields a log's batches in order; holds back those after the start of an open transaction."""

    def __init__(self) -> None:
        self._buffered: list[tuple[BatchHeader, memoryview]] = []
        self._open: dict[int, int] = {}  # transactions with the offsets of their first records

    def take(
        self, header: BatchHeader, batch: memoryview
    ) -> Iterator[tuple[BatchHeader, memoryview]]:
        """Add the next batch; return the batches now known to be committed."""
        transaction_id = header.producer_id
        if not header.flags & CONTROL:
            self._buffered.append((header, batch))
            if header.flags & TRANSACTIONAL:
                self._open.setdefault(transaction_id, header.base_offset)
        elif is_marker(header) and transaction_id in self._open:
            first_offset = self._open.pop(transaction_id)
            if not is_committed(header):
                self._drop(transaction_id, first_offset)
        if self._buffered:
            yield from self._release(min(self._open.values(), default=header.next_offset))

    def flush(self) -> Iterator[tuple[BatchHeader, memoryview]]:
        """Yield the batches still held at the log's end, except those of open transactions."""
        for transaction_id, first_offset in self._open.items():
            self._drop(transaction_id, first_offset)
        self._open.clear()
        yield from self._buffered
        self._buffered.clear()

    def _drop(self, transaction_id: int, first_offset: int) -> None:
        """Discard a transaction's buffered batches from ``first_offset`` on.

        Batches before that offset may belong to an earlier transaction with the same id.
        """
        self._buffered = [
            (header, batch)
            for header, batch in self._buffered
            if not header.flags & TRANSACTIONAL
            or header.producer_id != transaction_id
            or header.base_offset < first_offset
        ]

    def _release(self, offset: int) -> Iterator[tuple[BatchHeader, memoryview]]:
        """Yield the held batches before an offset."""
        count = 0
        while count < len(self._buffered) and self._buffered[count][0].base_offset < offset:
            count += 1
        yield from self._buffered[:count]
        del self._buffered[:count]
