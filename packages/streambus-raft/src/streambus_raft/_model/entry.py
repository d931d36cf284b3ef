"""Entries of the replicated log."""

from __future__ import annotations

from bisect import bisect_right
from enum import IntEnum
from itertools import accumulate, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_raft._types import Index, Term

ENTRY_OVERHEAD_BYTES = 16
"""Bytes added to each entry's size in accounting, so that empty entries count towards limits."""


class EntryKind(IntEnum):
    """The kind of an entry's content."""

    COMMAND = 0
    """Commands for the state machine."""
    NOOP = 1
    """An empty entry that a leader appends at the start of its term (paper, section 8)."""
    MEMBERSHIP = 2
    """An encoded ``Membership``. It is active as soon as it is in the log (thesis, section
    4.1)."""


class Entry(NamedTuple):
    """One entry. It never changes, so slices of the log may be shared."""

    index: Index  # type: ignore[assignment]  # hides tuple.index on purpose
    term: Term
    kind: int
    """A value of ``EntryKind``; a plain integer if it came from the wire."""
    data: bytes


_data_of = itemgetter(3)


def make_entries(
    first: Index, term: Term, kind: EntryKind, payloads: Sequence[bytes]
) -> list[Entry]:
    """Build consecutive entries without a Python call for each entry."""
    columns = zip(
        range(first, first + len(payloads)), repeat(term), repeat(int(kind)), payloads, strict=False
    )
    return list(map(tuple.__new__, repeat(Entry), columns))


def entries_bytes(entries: Sequence[Entry]) -> int:
    """Add up the size of entries in bytes. Cost: linear, in C."""
    return sum(map(len, map(_data_of, entries))) + ENTRY_OVERHEAD_BYTES * len(entries)


def limit_bytes(entries: list[Entry], bytes_max: int) -> list[Entry]:
    """Return as many of the first entries as fit into ``bytes_max``, but at least one.

    An entry above the limit could otherwise never be replicated.
    """
    if entries_bytes(entries) <= bytes_max:
        return entries
    costs = list(accumulate(map(ENTRY_OVERHEAD_BYTES.__add__, map(len, map(_data_of, entries)))))
    return entries[: max(1, bisect_right(costs, bytes_max))]
