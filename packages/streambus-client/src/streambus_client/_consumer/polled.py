"""The list that a group member's ``poll`` returns. Pure.

A transaction inside a loop over this list must not commit the records that the loop has not
reached, and ``commit`` warns about them. So the list knows the position of its outermost running
loop, and where the last loop was left. After an abort, the loop ends early.
"""

from __future__ import annotations

from itertools import takewhile
from operator import length_hint
from typing import TYPE_CHECKING, Any

from streambus_client._types import Record

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class PollIteration:
    """A running iteration over the records of one poll."""

    __slots__ = ("_records", "_start", "_stop", "cursor", "may_yield")

    def __init__(self, records: list[Record]) -> None:
        self._records = records
        self.cursor = list.__iter__(records)
        self._start = self._stop = 0
        self.may_yield: Callable[[Record], bool] | None = None

    def continue_while(self, may_yield: Callable[[Record], bool]) -> None:
        """End the loop at the first further record that fails a test.

        Skipping records instead would misalign ``zip`` and ``enumerate``.
        """
        if self.may_yield is None:  # exhaust the cursor that the loop reads without a test
            self.may_yield, self.cursor = may_yield, iter(list(self.cursor))

    def begin_transaction(self) -> None:
        """Start a new transaction's range of records after that of the previous transaction.

        If the loop has not advanced since then, the new transaction covers the same records.
        """
        if self._position() > self._stop:
            self._start = self._stop

    def yielded_records(self) -> list[Record]:
        """The records that the loop has yielded for the current transaction."""
        self._stop = self._position()
        return self._records[self._start : self._stop]

    def _position(self) -> int:
        return len(self._records) - length_hint(self.cursor)


class PolledRecords(list[Record]):
    """The records of one poll.

    Attributes:
        loop: the outermost running iteration; None if there is none.
    """

    loop: PollIteration | None = None
    _skipped_count: int | None = None  # None unless the last loop was left early
    _was_exhausted = False

    def skipped(self, *, with_current: bool) -> list[Record]:
        """Return the records after the last loop's current record; optionally that record too."""
        count = self._skipped_count if self.loop is None else length_hint(self.loop.cursor)
        if count is None:
            return []
        count += with_current and not self._was_exhausted  # `zip` stops at the last record
        return self[-count:] if count else []

    def __iter__(self) -> Iterator[Record]:
        return super().__iter__() if self.loop is not None else self._tracked()

    def _tracked(self) -> Iterator[Record]:
        self.loop = loop = PollIteration(self)
        try:
            yield from loop.cursor
            if loop.may_yield is not None:
                yield from takewhile(loop.may_yield, loop.cursor)
            self._skipped_count, self._was_exhausted = None, True
        except GeneratorExit:
            self._skipped_count = length_hint(loop.cursor)
            raise
        finally:
            self.loop = None

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self[:],)
