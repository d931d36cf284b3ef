"""Remembers which columns are new, and which have been unpublished. Pure.

Rules:
    1. A change of the settings publishes an unpublished column, and a rename does not. Only a table
       that replaces another may use the exact names in ``columns`` for its columns of those names.
    2. The entry ``schema.table.column#NUMBER`` in ``columns`` overrides that rule and any guess.
"""

from __future__ import annotations

from binascii import crc_hqx
from typing import TYPE_CHECKING
from zlib import crc32

from streambus_connect._postgres.position import Columns

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from streambus_connect._postgres.guesses.interface import Guesses
    from streambus_connect._postgres.position import Lineage, Place
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.tables import Table

_NO_NAME = -1


def name_checksum(table: str, column: str) -> int:
    """How a position stores a column's name."""
    return crc_hqx(table.encode(), 0) << 16 | crc_hqx(column.encode(), 0)


class ColumnHistory:
    """Applies the rules to a lineage. ``permits`` judges a column by its place and name alone."""

    def __init__(
        self, settings: PostgresSettings, lineage: Lineage, permits: Callable[[int, int, str], bool]
    ) -> None:
        self._settings, self._lineage, self._permits = settings, lineage, permits
        self._followed: object = None

    def of(self, oid: int) -> Columns:
        """A table's entry. A table that no catalog has shown is new."""
        return self._lineage.history.get(oid) or Columns(is_new=True)

    def places(self) -> set[Place]:
        """The unpublished columns, including dropped ones."""
        return {(oid, x) for oid, each in self._lineage.history.items() for x in each.unpublished}

    def forget(self, places: Collection[Place]) -> None:
        """End rule 1 for some columns."""
        for oid, number in places:
            self.of(oid).unpublished.pop(number, None)
        self._followed = None

    def withhold(self, oid: int, number: int) -> None:
        """Keep a column unpublished under any name, until rule 2 applies."""
        entry = self._lineage.history[oid] = self.of(oid)
        entry.unpublished[number], self._followed = _NO_NAME, None

    def is_confirmed(self, number: int, name: str) -> bool:
        """Whether rule 2 applies to a column."""
        return f"{name}#{number}" in self._settings.columns

    def withholds(self, oid: int, number: int, table: str, column: str) -> bool:
        """Whether rule 1 forbids publishing a column under a name."""
        if (former := self.of(oid).unpublished.get(number)) is None:
            return False
        name, now = f"{table}.{column}", name_checksum(table, column)
        is_replacement = name in self._settings.columns and former & 0xFFFF == now & 0xFFFF
        return not (former == now or is_replacement or self.is_confirmed(number, name))

    def withheld(self, table: Table) -> Iterator[tuple[int, str]]:
        """The number and name of each column that only rule 1 withholds."""
        for each in table.layout.fields if self.of(table.oid).unpublished else ():
            name = f"{table.name}.{each.name}"
            is_renamed = self.withholds(table.oid, each.number, table.name, each.name)
            if is_renamed and self._permits(table.oid, each.number, name):
                yield each.number, name

    def follow(
        self, tables: list[Table], marks: Mapping[int, Collection[int]], guesses: Guesses
    ) -> None:
        """Adopt a newer catalog. ``marks`` has the excluded column numbers by OID."""
        settings, lineage = self._settings, self._lineage
        if (inputs := (tables, {x: set(y) for x, y in marks.items()})) == self._followed:
            return
        self._followed = inputs
        patterns = settings.tables, settings.columns, settings.exclude_columns
        former = lineage.patterns
        present = {each.oid for each in tables}
        lineage.history = {
            oid: each for oid, each in lineage.history.items() if oid in present or each.unpublished
        }
        captured = {each.oid: each for each in tables if settings.captures(each.name)}
        for table in tables:
            entry = lineage.history.setdefault(table.oid, Columns(is_new=former is not None))
            if former is None:
                names = ((x.number, f"{table.name}.{x.name}") for x in table.layout.fields)
                entry.unpublished = {x: _NO_NAME for x, name in names if name in lineage.renamed}
        known = (each for each in tables if each.oid in captured or each.oid in marks)
        reviewed = [each for each in known if each.entry or not each.ancestors & captured.keys()]
        with guesses.reviewing(tables, reviewed):
            lineage.patterns = crc32(ascii(patterns).encode())
            for table in tables:
                entry = self.of(table.oid)
                entry.width = max([entry.width, *(each.number for each in table.layout.fields)])
            for table in reviewed:
                entry = self.of(table.oid)
                first = entry.reviewed + 1 if former == lineage.patterns else 1
                self._review(table, {*marks.get(table.oid, ()), *range(first, entry.width + 1)})
                entry.reviewed = entry.width
        for table in captured.values():
            self._share(table)
        roots = (each for each in captured.values() if not each.ancestors or each.entry)
        lineage.renamed = [name for each in roots for _, name in self.withheld(each)]

    def _review(self, table: Table, due: set[int]) -> None:
        """A published column that has an unlisted name for a while is not ``due`` for rule 1."""
        entry = self.of(table.oid)
        for each in table.layout.fields:
            number, now = each.number, name_checksum(table.name, each.name)
            if number not in due and number not in entry.unpublished:
                continue
            if not self._permits(table.oid, number, f"{table.name}.{each.name}"):
                entry.unpublished[number] = now
            elif not self.withholds(table.oid, number, table.name, each.name):
                entry.unpublished.pop(number, None)

    def _share(self, root: Table) -> None:
        """A partition's own name may be listed, which must not matter after a detach."""
        names = {x.name for x in root.layout.fields if x.number in self.of(root.oid).unpublished}
        for part in (each for each in root.partitions if not (each.entry or root.ancestors)):
            self.of(part.oid).unpublished = {
                x.number: name_checksum(root.name, x.name)
                for x in part.layout.fields
                if x.name in names and self._permits(part.oid, x.number, f"{part.name}.{x.name}")
            }
