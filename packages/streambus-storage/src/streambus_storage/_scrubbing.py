"""Scrubbing: tables are read from the disk and checked, a block at a time.

Unlike `_verify`, which reads all at once, this is for a tree that serves: its caller decides when
the next block is read. Damage comes with the keys that it makes unreadable. A caller that has their
values from elsewhere writes, in one batch, a delete of that range and the values. From then on
nobody reads the damaged block, merges included, and it goes with the next merge.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_storage._data_block import RawValue
from streambus_storage._intervals import covers, flatten, union
from streambus_storage._keys import successor
from streambus_storage.errors import CorruptionError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_storage._intervals import Range
    from streambus_storage._sstable_reader import Table
    from streambus_storage._store import Store


class Damage(NamedTuple):
    """A corrupt place on the disk, and the keys that it makes unreadable.

    Attributes:
        path: The file.
        offset: In bytes.
        start: The first key that may be lost.
        stop: The end of the lost range, exclusive.
        reason: A description of the damage.
    """

    path: str
    offset: int
    start: bytes
    stop: bytes
    reason: str


class Scrubbed(NamedTuple):
    """One step of a scrubbing.

    Attributes:
        size_bytes: How much was read.
        damage: The damage that was found, or None.
    """

    size_bytes: int
    damage: Damage | None


def scrub_store(store: Store) -> Iterator[Scrubbed]:
    """See `LSMTree.scrub`."""
    for number in list(store.present().tables.by_number):
        table = store.present().tables.by_number.get(number)
        if table is not None:  # else it was merged meanwhile, by which it was read
            yield from _scrub_table(store, table)


def _scrub_table(store: Store, table: Table) -> Iterator[Scrubbed]:
    lower, upper = table.meta.lower, table.meta.upper
    try:
        size_bytes = table.check_frame()
        index = table.index()
    except CorruptionError as error:
        if not covers(_hidden(store, table), lower, upper):
            yield Scrubbed(0, Damage(error.path, error.offset, lower, upper, error.reason))
        return
    yield Scrubbed(size_bytes, None)
    for number, last in enumerate(index.last_keys):
        start = lower if number == 0 else successor(index.last_keys[number - 1])
        stop = successor(last)
        if not covers(_hidden(store, table), start, stop):
            yield _scrub_block(table, number, start, stop)


def _scrub_block(table: Table, number: int, start: bytes, stop: bytes) -> Scrubbed:
    try:
        block, size_bytes = table.read_block(number)
    except CorruptionError as error:
        return Scrubbed(0, Damage(error.path, error.offset, start, stop, error.reason))
    for key, value in zip(block.keys, block.values, strict=True):
        if type(value) is not RawValue:
            continue
        try:
            size_bytes += len(table.read_raw(value))
        except CorruptionError as error:
            damage = Damage(error.path, error.offset, key, successor(key), error.reason)
            return Scrubbed(size_bytes, damage)
    return Scrubbed(size_bytes, None)


def _hidden(store: Store, table: Table) -> list[Range]:
    """The ranges of a table that nobody reads, because they were deleted since."""
    state = store.present()
    hidden = state.tables.holes.get(table.number, [])
    for memtable in state.memtables:
        hidden = union(hidden, flatten(memtable.intervals))
    return hidden


def locate_damage(store: Store, error: CorruptionError) -> Damage | None:
    """See `LSMTree.locate_damage`."""
    tables = [
        table
        for table in store.present().tables.by_number.values()
        if table.path == error.path or (table.kept and table.kept.path == error.path)
    ]
    found = (step.damage for table in tables for step in _scrub_table(store, table))
    return next((each for each in found if each is not None), None)
