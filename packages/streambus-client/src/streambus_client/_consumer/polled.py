"""The list that a group member's ``poll`` returns. Pure.

A transaction that begins inside a loop over this list must not commit the records that the loop
has not reached. So the list knows the position of its outermost running loop.
"""

from __future__ import annotations

from operator import length_hint
from typing import TYPE_CHECKING, Any

from streambus_client._types import Record

if TYPE_CHECKING:
    from collections.abc import Iterator


class PollIteration:
    """A running iteration over the records of one poll."""

    __slots__ = ("_records", "_start", "_stop", "cursor")

    def __init__(self, records: list[Record]) -> None:
        self._records = records
        self.cursor = list.__iter__(records)
        self._start = self._stop = 0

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

    def __iter__(self) -> Iterator[Record]:
        return super().__iter__() if self.loop is not None else self._tracked()

    def _tracked(self) -> Iterator[Record]:
        self.loop = loop = PollIteration(self)
        try:
            yield from loop.cursor
        finally:
            self.loop = None

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self[:],)
