"""Remembers which columns must be compared with unpublished ones. Pure.

Rules:
    1. A new column is *unchecked* until its first values have differed from unpublished ones.
    2. ``ALTER TYPE ... USING`` can read any column of its row, so a column that is rewritten beside
       an unpublished one is unchecked again. Beside an excluded one it becomes unpublished, unless
       it is a number or a time, is in the key, or has its exact name in ``columns``.
    3. A new or rewritten column is also *unsampled* until it was searched for fragments of
       unpublished values. Those are intended in the first column with an exact name in ``columns``,
       and in a column that the same table has in another schema.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_connect._postgres.columns import name_checksum

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from streambus_connect._postgres.exclusions import Exclusions
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.shapes import Field
    from streambus_connect._postgres.tables import Table

COMMON_TYPES = frozenset({16, 21, 23, 700, 701, 1083, 1114, 1184, 1186})
"""The OIDs of booleans, short integers, floats and times, which are often equal by chance."""
UNSAMPLED_TYPES = frozenset({16, 1083, 1114, 1184})
"""The OIDs of booleans and times, which can be equal in all rows without being copies."""
_NUMBER_AND_TIME_TYPES = COMMON_TYPES | {20, 1082, 1700}


class Candidates:
    """Applies the rules to the entries of the column history, which hold all its state."""

    def __init__(self, settings: PostgresSettings, exclusions: Exclusions) -> None:
        self._settings, self._exclusions, self._lineage = settings, exclusions, exclusions.lineage
        self.of, self.is_confirmed = exclusions.history.of, exclusions.history.is_confirmed

    @property
    def are_compared(self) -> bool:
        """As in 0.9.0, a stated ``withhold_new_columns = false`` leaves only `Resemblance`."""
        return self._exclusions.hide_anything and self._settings.withhold_new_columns is not False

    def is_unchecked(self, oid: int, number: int) -> bool:
        """Whether rule 1 applies to a column, which may be newer than the last catalog."""
        return number > self.of(oid).width or number in self.of(oid).unchecked

    def on_checked(self, oid: int, number: int, origin: str | None) -> None:
        """Note whose values a column has: none, an origin's, or other unpublished ones."""
        entry = self._lineage.history[oid] = self.of(oid)
        if is_copy := origin is not None:
            self._exclusions.history.withhold(oid, number)
        if origin:
            self._exclusions.withhold(oid, number, origin)
        # A copy stays unchecked, so that no key keeps it.
        entry.unchecked = [each for each in entry.unchecked if each != number] + [number] * is_copy

    def is_unsampled(self, oid: int, number: int) -> bool:
        """Whether rule 3 applies to a column, which may be newer than the last catalog."""
        entry = self.of(oid)
        return number not in entry.derived and (number > entry.width or number in entry.unsampled)

    def on_derived(self, oid: int, numbers: Iterable[int]) -> None:
        """Exempt columns from rule 3, because they have held fragments from the start."""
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

    @contextmanager
    def reviewing(self, tables: list[Table], reviewed: list[Table]) -> Iterator[None]:
        """Note the new columns before the history's update, and the others after it."""
        settings, lineage = self._settings, self._lineage
        captured = [each for each in tables if settings.captures(each.name)]
        usual = {
            (table.table, each.name): table.schema
            for table in captured
            for each in table.layout.fields
            if not self.is_unsampled(table.oid, each.number)
            and each.number not in self.of(table.oid).unpublished
        }
        for table in tables:
            if lineage.patterns is not None and (not table.ancestors or table.entry):
                entry = self.of(table.oid)
                added = [each for each in table.layout.fields if each.number > entry.width]
                entry.unchecked += [x.number for x in added if x.type_oid not in COMMON_TYPES]
                entry.unsampled |= {x.number: True for x in added if self._samples(table, x, usual)}
        before = {each.oid: dict(self.of(each.oid).unpublished) for each in reviewed}
        yield
        for table in reviewed:
            self._release(table, before[table.oid])
            self._review_rewrite(table, has_exclusion=self._exclusions.has_columns(table.oid))
        listed = set(settings.columns)
        columns = ((x.name, name) for x in captured for name in x.layout.names)
        named = (name_checksum(*each) for each in columns if ".".join(each) in listed)
        lineage.named = sorted({*lineage.named, *named})

    def _release(self, table: Table, before: Mapping[int, int]) -> None:
        """A column that the settings have just published needs no comparison."""
        entry = self.of(table.oid)
        entry.baselines = {x: y for x, y in entry.baselines.items() if x in entry.unpublished}
        for each in (x for x in table.layout.fields if x.number not in entry.unpublished):
            if before.get(each.number) == name_checksum(table.name, each.name):
                entry.unsampled.pop(each.number, None)
                entry.released += [each.number] * bool(entry.baselines)
                self.on_checked(table.oid, each.number, None)

    def _samples(self, table: Table, column: Field, usual: Mapping[tuple[str, str], str]) -> bool:
        """Apply rule 3 to a new column. ``usual`` has a schema for each table and column."""
        is_named = f"{table.name}.{column.name}" in self._settings.columns
        is_first = is_named and name_checksum(table.name, column.name) not in self._lineage.named
        is_usual = usual.get((table.table, column.name), table.schema) != table.schema
        return not (is_first or is_usual or column.type_oid in UNSAMPLED_TYPES)

    def _review_rewrite(self, table: Table, *, has_exclusion: bool) -> None:
        """Apply rule 2."""
        entry, fields = self.of(table.oid), table.layout.fields
        files, versions, entry.files, entry.versions = entry.files, entry.versions, [], {}
        if not (entry.unpublished and self.are_compared):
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
                self._exclusions.history.withhold(table.oid, each.number)
            elif each.type_oid not in COMMON_TYPES and each.number not in entry.unchecked:
                entry.unchecked.append(each.number)
