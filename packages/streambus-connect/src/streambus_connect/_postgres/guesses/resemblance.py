"""Gives a table the exclusions of one with a similar name or similar columns. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._postgres.exclusions import WHOLE, Exclusions, setting_names
from streambus_connect._postgres.settings import PostgresSettings, is_name, matches

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from streambus_connect._postgres.position import Place
    from streambus_connect._postgres.tables import Table


def _are_similar(names: set[str], others: set[str]) -> bool:
    return 2 * len(names & others) > len(names | others)


def _may_match(table: str, pattern: str) -> bool:
    """Whether a pattern could match some column of a table."""
    return pattern.startswith("re:") or matches(table, pattern.rpartition(".")[0] or "*")


class Resemblance:
    """Compares the tables of the last catalog."""

    def __init__(self, settings: PostgresSettings, exclusions: Exclusions) -> None:
        self._settings, self._exclusions, self._lineage = settings, exclusions, exclusions.lineage

    def follow(self, members: Collection[str]) -> None:
        """Examine a newer catalog. ``members`` has the tables that the source reads."""
        tables, seen = self._exclusions.tables.values(), self._lineage.seen
        present = {name for each in tables for _, name in setting_names(each, each.name)}
        roots = {each.oid: each for each in tables if not each.ancestors}
        for oid in roots.keys() - set(roots if seen is None else seen):
            self._mark_copy(roots[oid], present, is_member=roots[oid].name in members)
        self._mark_twins(list(roots.values()))

    def _mark_columns(self, table: Table, origins: Mapping[str, str]) -> None:
        for each in (x for x in table.layout.fields if x.name in origins):
            self._exclusions.withhold(table.oid, each.number, origins[each.name])

    def suspect(
        self, tables: list[Table], members: Collection[int], altered: Mapping[Place, bool]
    ) -> None:
        """Exclude what may have lost an excluded name while no lineage was stored.

        Args:
            tables: The catalog.
            members: The OIDs of the tables that the source has read so far.
            altered: The places that may have been renamed, and whether that was recent.
        """
        settings = self._settings
        new = {x.oid for x in tables if settings.captures(x.name) and x.oid not in members}
        for table in (each for each in tables if not each.ancestors or each.oid in members):
            if table.oid in new and (table.oid, WHOLE) in altered and settings.exclude_tables:
                self._exclusions.withhold(table.oid, WHOLE, " or ".join(settings.exclude_tables))
            columns = [x for x in table.layout.fields if x.name not in table.layout.key]
            for pattern in (x for x in settings.exclude_columns if _may_match(table.name, x)):
                found = [
                    n
                    for n, name in setting_names(table, table.name)
                    if n and matches(name, pattern)
                ]
                if not all(altered.get((table.oid, each)) for each in found):
                    continue
                for each in (x for x in columns if (table.oid, x.number) in altered):
                    if altered[table.oid, each.number] or (is_name(pattern) and not found):
                        self._exclusions.withhold(table.oid, each.number, pattern)

    def _mark_twins(self, tables: list[Table]) -> None:
        """A table of any age may be prepared for a swap, so all are compared, but more strictly."""
        marked = [(x, x.layout.names) for x in tables if self._exclusions.marks(x.oid)]
        for table in (x for x in tables if x.name not in self._settings.tables):
            names = table.layout.names
            for other, theirs in (x for x in marked if x[0].table != table.table):
                # Most tables with the same two columns, such as an ID and a name, are unrelated.
                is_blank = table.may_be_empty and len(names) > 2 and names == theirs
                is_derived = f"_{other.table}_" in f"_{table.table.rstrip('0123456789')}_"
                is_twin = is_derived and _are_similar(names, theirs)
                if is_twin and (origin := self._exclusions.marks(other.oid).get(WHOLE)):
                    self._exclusions.withhold(table.oid, WHOLE, origin)
                if is_twin or is_blank:
                    self._mark_columns(table, self._exclusions.columns(other))

    def _mark_copy(self, table: Table, present: Collection[str], *, is_member: bool) -> None:
        origin, columns = self.origins(table.oid, table.table, table.layout.names)
        if origin and not is_member:
            self._exclusions.withhold(table.oid, WHOLE, origin)
        for name, places in self._lineage.origins.items():  # the original may be dropped already
            if name not in present and any(
                x and oid not in self._exclusions.tables for oid, x in places
            ):
                columns.setdefault(name.rpartition(".")[2], name)
        self._mark_columns(table, columns)

    def origins(self, oid: int, name: str, names: set[str]) -> tuple[str, dict[str, str]]:
        """The origins that a new table gets: its own if any, and those of its columns."""
        is_usual = any(
            self._exclusions.tables[each].layout.names == names
            and WHOLE not in self._exclusions.marks(each)
            for each in self._exclusions.tables.keys() & set(self._lineage.seen or ())
        )
        whole, columns = "", {}
        for other in (
            x
            for x in self._exclusions.tables.values()
            if x.oid != oid and self._exclusions.marks(x.oid)
        ):
            theirs, is_derived = other.layout.names, other.table in name and other.table != name
            is_similar = _are_similar(names, theirs)
            if (is_derived and is_similar) or (names == theirs and not is_usual):
                whole = whole or self._exclusions.marks(other.oid).get(WHOLE, "")
            if is_derived or is_similar or names <= theirs:
                columns.update(self._exclusions.columns(other))
            for column, origin in self._exclusions.columns(other).items():
                is_renamed = column not in names and theirs - {column} <= names
                if is_renamed and (is_derived or len(theirs) > 2):
                    columns.update(dict.fromkeys(names - theirs, origin))
        return whole, columns

    def lost_origin(self, target: int) -> str | None:
        """An origin that was just dropped, and may have moved to a table; empty if it was a table.

        A table that excludes a column of that name, as another tenant's does, has a place for it.
        """
        own = (
            self._exclusions.columns(self._exclusions.tables[target])
            if target in self._exclusions.tables
            else {}
        )
        dropped, published = self._exclusions.dropped(), dict(self._lineage.published)
        for origin, places in self._lineage.origins.items():
            oid, number = places[0]
            is_secret = number or (origin in self._settings.exclude_tables and oid not in published)
            if is_secret and dropped.issuperset(places) and origin.rpartition(".")[2] not in own:
                return origin if number else ""
        return None
