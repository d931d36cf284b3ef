"""Remembers which columns are new, and which have been unpublished. Pure.

Rules:
    1. A change of the settings publishes an unpublished column, and a rename does not. Only a table
       that replaces another may use the exact names in ``columns`` for its columns of those names.
    2. A new column is *unchecked* until its first values have differed from unpublished ones.
    3. The entry ``schema.table.column#NUMBER`` in ``columns`` overrides the other rules.
    4. ``ALTER TYPE ... USING`` can read any column of its row, so a column that is rewritten beside
       an unpublished one is unchecked again. Beside an excluded one it becomes unpublished, unless
       it is a number or a time, is in the key, or has its exact name in ``columns``.
    5. A new or rewritten column is also *unsampled* until it was searched for fragments of
       unpublished values. Those are intended in the first column with an exact name in ``columns``,
       and in a column that the same table has in another schema.
"""

from __future__ import annotations

from binascii import crc_hqx
from typing import TYPE_CHECKING
from zlib import crc32

from streambus_connect._postgres.position import Columns

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from streambus_connect._postgres.position import Lineage, Place
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.shapes import Field
    from streambus_connect._postgres.tables import Table

COMMON_TYPES = frozenset({16, 21, 23, 700, 701, 1083, 1114, 1184, 1186})
"""The OIDs of booleans, short integers, floats and times, which are often equal by chance."""
UNSAMPLED_TYPES = frozenset({16, 1083, 1114, 1184})
"""The OIDs of booleans and times, which can be equal in all rows without being copies."""
_NUMBER_AND_TIME_TYPES = COMMON_TYPES | {20, 1082, 1700}
_NO_NAME = -1


def _checksum(table: str, column: str) -> int:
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
            self.of(oid).baselines.pop(number, None)
        self._followed = None

    def is_confirmed(self, number: int, name: str) -> bool:
        """Whether rule 3 applies to a column."""
        return f"{name}#{number}" in self._settings.columns

    def withholds(self, oid: int, number: int, table: str, column: str) -> bool:
        """Whether rule 1 forbids publishing a column under a name."""
        if (former := self.of(oid).unpublished.get(number)) is None:
            return False
        name, now = f"{table}.{column}", _checksum(table, column)
        is_replacement = name in self._settings.columns and former & 0xFFFF == now & 0xFFFF
        return not (former == now or is_replacement or self.is_confirmed(number, name))

    def withheld(self, table: Table) -> Iterator[tuple[int, str]]:
        """The number and name of each column that only rule 1 withholds."""
        for each in table.layout.fields if self.of(table.oid).unpublished else ():
            name = f"{table.name}.{each.name}"
            is_renamed = self.withholds(table.oid, each.number, table.name, each.name)
            if is_renamed and self._permits(table.oid, each.number, name):
                yield each.number, name

    def is_unchecked(self, oid: int, number: int) -> bool:
        """Whether rule 2 applies to a column, which may be newer than the last catalog."""
        return number > self.of(oid).width or number in self.of(oid).unchecked

    def on_checked(self, oid: int, number: int, *, is_copy: bool) -> None:
        """Store the result of rule 2."""
        entry = self._lineage.history[oid] = self.of(oid)
        if is_copy:
            entry.unpublished[number], self._followed = _NO_NAME, None
        # A copy stays unchecked, so that no key keeps it.
        entry.unchecked = [each for each in entry.unchecked if each != number] + [number] * is_copy

    def is_unsampled(self, oid: int, number: int) -> bool:
        """Whether rule 5 applies to a column, which may be newer than the last catalog."""
        entry = self.of(oid)
        return number not in entry.derived and (number > entry.width or number in entry.unsampled)

    def on_derived(self, oid: int, numbers: Iterable[int]) -> None:
        """Exempt columns from rule 5, because they have held fragments from the start."""
        entry = self.of(oid)
        entry.derived = sorted({*entry.derived, *numbers})
        entry.unsampled = {x: y for x, y in entry.unsampled.items() if x not in entry.derived}

    def without_baseline(self, table: Table, origins: Mapping[int, str]) -> list[int]:
        """The columns that need a baseline, except those withheld as possible copies."""
        entry = self.of(table.oid)
        due = entry.unpublished.keys() - entry.baselines.keys()
        return [
            each.number
            for each in (table.layout.fields if due else ())
            if each.number in due
            and not self._settings.is_outbox(table.name)
            and (
                not self._settings.includes(f"{table.name}.{each.name}")
                or origins.get(each.number, "").endswith(f".{each.name}")
            )
        ]

    def follow(self, tables: list[Table], marks: Mapping[int, Collection[int]]) -> None:
        """Adopt a newer catalog. ``marks`` has the excluded column numbers by OID."""
        settings, lineage = self._settings, self._lineage
        if (inputs := (tables, {x: set(y) for x, y in marks.items()})) == self._followed:
            return
        self._followed = inputs
        patterns = settings.tables, settings.columns, settings.exclude_columns
        former, lineage.patterns = lineage.patterns, crc32(ascii(patterns).encode())
        present = {each.oid for each in tables}
        lineage.history = {
            oid: each for oid, each in lineage.history.items() if oid in present or each.unpublished
        }
        captured = {each.oid: each for each in tables if settings.captures(each.name)}
        usual = {
            (table.table, each.name): table.schema
            for table in captured.values()
            for each in table.layout.fields
            if not self.is_unsampled(table.oid, each.number)
            and each.number not in self.of(table.oid).unpublished
        }
        for table in tables:
            entry = lineage.history.setdefault(table.oid, Columns(is_new=former is not None))
            added = [each for each in table.layout.fields if each.number > entry.width]
            entry.width = max((each.number for each in added), default=entry.width)
            if former is None:
                names = ((x.number, f"{table.name}.{x.name}") for x in added)
                entry.unpublished = {x: _NO_NAME for x, name in names if name in lineage.renamed}
            elif not table.ancestors or table.entry:
                entry.unchecked += [x.number for x in added if x.type_oid not in COMMON_TYPES]
                entry.unsampled |= {x.number: True for x in added if self._samples(table, x, usual)}
            if table.ancestors & captured.keys() and not table.entry:
                continue
            if table.oid in captured or table.oid in marks:
                first = entry.reviewed + 1 if former == lineage.patterns else 1
                self._review(table, {*marks.get(table.oid, ()), *range(first, entry.width + 1)})
                entry.reviewed = entry.width
                self._review_rewrite(table, has_exclusion=any(marks.get(table.oid, ())))
        for table in captured.values():
            self._share(table)
        roots = (each for each in captured.values() if not each.ancestors or each.entry)
        lineage.renamed = [name for each in roots for _, name in self.withheld(each)]
        listed = set(settings.columns)
        columns = ((x.name, name) for x in captured.values() for name in x.layout.names)
        named = (_checksum(*each) for each in columns if ".".join(each) in listed)
        lineage.named = sorted({*lineage.named, *named})

    def _samples(self, table: Table, column: Field, usual: Mapping[tuple[str, str], str]) -> bool:
        """Apply rule 5 to a new column. ``usual`` has a schema for each table and column."""
        is_named = f"{table.name}.{column.name}" in self._settings.columns
        is_first = is_named and _checksum(table.name, column.name) not in self._lineage.named
        is_usual = usual.get((table.table, column.name), table.schema) != table.schema
        return not (is_first or is_usual or column.type_oid in UNSAMPLED_TYPES)

    def _review(self, table: Table, due: set[int]) -> None:
        """A published column that has an unlisted name for a while is not ``due`` for rule 1."""
        entry = self.of(table.oid)
        for each in table.layout.fields:
            number, now = each.number, _checksum(table.name, each.name)
            if number not in due and number not in entry.unpublished:
                continue
            if not self._permits(table.oid, number, f"{table.name}.{each.name}"):
                entry.unpublished[number] = now
            elif not self.withholds(table.oid, number, table.name, each.name):
                is_requested = entry.unpublished.pop(number, None) == now
                entry.baselines.pop(number, None)
                if is_requested:
                    entry.unsampled.pop(number, None)
                    entry.released += [number] * bool(entry.baselines)
                    self.on_checked(table.oid, number, is_copy=False)

    def _review_rewrite(self, table: Table, *, has_exclusion: bool) -> None:
        """Apply rule 4."""
        entry, fields = self.of(table.oid), table.layout.fields
        files, versions, entry.files, entry.versions = entry.files, entry.versions, [], {}
        if not (entry.unpublished and self._settings.withhold_new_columns):
            return
        entry.files = [x.layout.file for x in (table, *table.partitions) if x.layout.file]
        entry.versions = {x.number: (x.type_oid, 0 if x.is_filled else x.altered) for x in fields}
        if not (files and set(files).isdisjoint(entry.files)):
            return
        known = [each for each in fields if each.number in versions]
        altered = [each for each in known if versions[each.number] != entry.versions[each.number]]
        for each in (x for x in altered if x.number not in entry.unpublished):
            name, (kind, xid) = f"{table.name}.{each.name}", versions[each.number]
            # pg_upgrade defines all columns again.
            is_converted = kind != each.type_oid or (xid and altered != known)
            is_exempt = (
                each.type_oid in _NUMBER_AND_TIME_TYPES
                or each.name in table.layout.key
                or name in self._settings.columns
                or self.is_confirmed(each.number, name)
            )
            if each.type_oid not in UNSAMPLED_TYPES and each.number not in entry.derived:
                entry.unsampled.setdefault(each.number, False)
            if has_exclusion and is_converted and not is_exempt:
                entry.unpublished[each.number] = _NO_NAME
            elif each.type_oid not in COMMON_TYPES and each.number not in entry.unchecked:
                entry.unchecked.append(each.number)

    def _share(self, root: Table) -> None:
        """A partition's own name may be listed, which must not matter after a detach."""
        names = {x.name for x in root.layout.fields if x.number in self.of(root.oid).unpublished}
        for part in (each for each in root.partitions if not (each.entry or root.ancestors)):
            self.of(part.oid).unpublished = {
                x.number: _checksum(root.name, x.name)
                for x in part.layout.fields
                if x.name in names and self._permits(part.oid, x.number, f"{part.name}.{x.name}")
            }
