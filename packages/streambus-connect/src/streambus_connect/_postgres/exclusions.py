"""Keeps excluded data unpublished when it gets another name. Pure.

Settings exclude by name. The position stores which tables and column numbers had such a name, the
exclusion's *origin*.

Rules:
    1. A table or column keeps its exclusion when it is renamed or detached.
    2. A table that resembles one with an exclusion may be its copy, and gets that exclusion. So
       may a column that is added beside an excluded one.
    3. An exact name in ``tables`` or ``columns`` overrides rules 1 and 2, but not `ColumnHistory`.
    4. An exclusion ends when its origin exists, and the settings no longer exclude it.
    5. A record key gains no hidden column, unless ``key_columns`` permits that.
    6. A root does not publish the rows of an excluded table that was attached to it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._postgres.columns import ColumnHistory
from streambus_connect._postgres.settings import PostgresSettings, is_name, matches
from streambus_connect._postgres.shapes import stored_key

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from streambus_connect._postgres.position import Lineage, Member, Place
    from streambus_connect._postgres.shapes import Field
    from streambus_connect._postgres.tables import Table

WHOLE = 0
"""The column number that stands for a whole table."""


def possible_names(
    number: int, known: Collection[str], sent: Sequence[str], fields: Sequence[Field]
) -> set[str]:
    """The names that a column can have in a change, which lists columns in order without numbers.

    Args:
        number: The column's number.
        known: Names that it has had.
        sent: The change's columns.
        fields: The table's present columns that every change contains. Others may precede them.
    """

    def candidates(of: int) -> Sequence[str]:
        return sent[sum(each.number < of for each in fields) : of]

    others = {x.name for x in fields if x.number != number and x.name in candidates(x.number)}
    found = set(candidates(number)) - others
    if not found.isdisjoint(known):
        found &= {*known, *(each.name for each in fields)}
    return found


class Exclusions:
    """Applies the rules to a lineage, which it updates in place."""

    def __init__(self, settings: PostgresSettings, lineage: Lineage) -> None:
        self._settings, self.lineage = settings, lineage
        self._tables: dict[int, Table] = {}
        self._marks: dict[int, dict[int, str]] = {}  # the origin, by OID and column number
        self._followed: object = None
        self.history = ColumnHistory(settings, lineage, self._permits)
        self.forget(())

    @property
    def are_used(self) -> bool:
        """Whether anything is or was excluded."""
        settings, lineage = self._settings, self.lineage
        has_patterns = settings.exclude_tables or settings.exclude_columns
        return bool(has_patterns or lineage.origins or lineage.aliases)

    @property
    def hide_anything(self) -> bool:
        """Whether there are exclusions, or an allow-list."""
        return self.are_used or "*" not in self._settings.columns

    def marks(self, oid: int) -> Mapping[int, str]:
        """The origins of a table's exclusions, by column number."""
        return self._marks.get(oid, {})

    def _permits(self, oid: int, number: int, name: str) -> bool:
        is_named = name in self._settings.columns
        return self._settings.includes(name) and (is_named or number not in self.marks(oid))

    def on_checked(self, oid: int, number: int, origin: str | None) -> None:
        """Note whose values a new column has: none, an origin's, or other unpublished ones."""
        self.history.on_checked(oid, number, is_copy=origin is not None)
        if origin:
            self._mark(oid, number, origin)

    def lost_origin(self, target: int) -> str | None:
        """An origin that was just dropped, and may have moved to a table; empty if it was a table.

        A table that excludes a column of that name, as another tenant's does, has a place for it.
        """
        own = self._columns(self._tables[target]) if target in self._tables else {}
        dropped, published = self.dropped(), dict(self.lineage.published)
        for origin, places in self.lineage.origins.items():
            oid, number = places[0]
            is_secret = number or (origin in self._settings.exclude_tables and oid not in published)
            if is_secret and dropped.issuperset(places) and origin.rpartition(".")[2] not in own:
                return origin if number else ""
        return None

    def _excludes(self, name: str, number: int) -> bool:
        settings = self._settings
        return matches(name, *(settings.exclude_columns if number else settings.exclude_tables))

    def _mark(self, oid: int, number: int, origin: str) -> None:
        if number not in (marks := self._marks.setdefault(oid, {})):
            marks[number] = origin
            self.lineage.origins.setdefault(origin, []).append((oid, number))

    def forget(self, places: Collection[Place]) -> None:
        """End the exclusion of some places."""
        self.history.forget(places)
        origins, self.lineage.origins, self._marks = self.lineage.origins, {}, {}
        for origin, marked in origins.items():
            for each in marked:
                if each not in places:
                    self._mark(*each, origin)

    def dropped(self) -> set[Place]:
        """The excluded places that no longer exist. Unread changes can still contain them."""
        places = self.history.places().union(*self.lineage.origins.values())
        tables = (self._tables[oid] for oid in self._tables.keys() & dict(places))
        present = {(x.oid, number) for x in tables for number, _ in _names(x, x.name)}
        return places - present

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
        self.lineage.seen = [each.oid for each in tables if each.oid not in new]
        for table in (each for each in tables if not each.ancestors or each.oid in members):
            if table.oid in new and (table.oid, WHOLE) in altered and settings.exclude_tables:
                self._mark(table.oid, WHOLE, " or ".join(settings.exclude_tables))
            columns = [x for x in table.layout.fields if x.name not in table.layout.key]
            for pattern in (x for x in settings.exclude_columns if _may_match(table.name, x)):
                found = [n for n, name in _names(table, table.name) if n and matches(name, pattern)]
                if not all(altered.get((table.oid, each)) for each in found):
                    continue
                for each in (x for x in columns if (table.oid, x.number) in altered):
                    if altered[table.oid, each.number] or (is_name(pattern) and not found):
                        self._mark(table.oid, each.number, pattern)

    def follow(
        self, tables: list[Table], members: Mapping[str, Member], *, is_via_root: bool
    ) -> None:
        """Adopt a newer catalog. ``members`` has the tables that the source reads."""
        self._tables = {each.oid: each for each in tables}
        if self.are_used:
            marked = {oid for oid, marks in self._marks.items() if WHOLE in marks}
            oids = {name: each.oid for name, each in members.items()}
            self._follow_names(tables, oids, is_via_root=is_via_root)
            self._accept_partitions(marked, {x.oid: x for x in members.values()})
        else:
            self.lineage.seen, self.lineage.columns, self.lineage.partitions = None, {}, []
        if self.hide_anything:
            self.history.follow(tables, self._marks)
            self._accept_keys(members)
        else:
            self.lineage.keys = self.lineage.patterns = None
            self.lineage.history, self.lineage.renamed = {}, []

    def _accept_partitions(self, marked: set[int], members: Mapping[int, Member]) -> None:
        """Excluding a partition has no effect on its root, unless it was a table of its own."""
        accepted = {x for x in self.lineage.partitions if WHOLE in self._marks.get(x, ())}
        for part in (self._tables[x] for x in self._marks.keys() & self._tables.keys() - marked):
            roots = (members[each] for each in part.ancestors if each in members)
            is_new = part.attached and any(part.attached not in x.attached for x in roots)
            is_root_shown = any(WHOLE not in self._marks.get(x, ()) for x in part.ancestors)
            if WHOLE in self._marks[part.oid] and is_root_shown and not is_new:
                accepted.add(part.oid)
        self.lineage.partitions = sorted(accepted)

    def _accept_keys(self, members: Mapping[str, Member]) -> None:
        """Keys keep the columns that they had at the first look, or when those became hidden."""
        accepted = list(self.lineage.keys or ())
        for table in (x for x in self._tables.values() if self._settings.captures(x.name)):
            member, hidden = members.get(table.name), self.withheld_keys(table)
            if hidden and member and member.shape and member.oid == table.oid:
                unchecked = self.history.of(table.oid).unchecked
                hidden &= stored_key(member.shape, table.layout)
                hidden -= {x.name for x in table.layout.fields if x.number in unchecked}
            elif self.lineage.keys is not None:
                continue
            accepted += [f"{table.name}.{each}" for each in sorted(hidden)]
        self.lineage.keys = accepted

    def _follow_names(
        self, tables: list[Table], members: Mapping[str, int], *, is_via_root: bool
    ) -> None:
        lineage = self.lineage
        inputs = tables, members, is_via_root, [*map(tuple, lineage.origins.values())]
        if inputs == self._followed:
            return
        self._followed = inputs
        present = {name: number for each in tables for number, name in _names(each, each.name)}
        for origin in {*lineage.origins, *lineage.aliases.values()} & present.keys():
            if not self._excludes(origin, present[origin]):
                self.forget(set(lineage.origins.get(origin, ())))
                lineage.aliases = {x: y for x, y in lineage.aliases.items() if y != origin}
        former = {oid: name for name, oid in members.items()}
        ordered = sorted(tables, key=lambda each: len(each.ancestors))
        for table in ordered:
            for name in dict.fromkeys((table.name, former.get(table.oid, table.name))):
                self._mark_names(table.oid, _names(table, name))
            for part in table.partitions:
                self._share(table, part, whole=is_via_root)
        for table in ordered:
            if is_via_root and self._settings.captures(table.name):
                for part in table.partitions:  # its rows are published as the root's
                    self._share(part, table, whole=False)
        roots = {each.oid: each for each in tables if not each.ancestors}
        for oid in roots.keys() - set(roots if lineage.seen is None else lineage.seen):
            self._mark_copy(roots[oid], present, is_member=roots[oid].name in members)
        lineage.seen = list(roots)
        self._mark_twins(list(roots.values()))
        lineage.columns = {x: y for x, y in lineage.columns.items() if self.has_columns(x)}
        for table in (x for x in tables if x.oid in roots or x.oid in former):
            self._mark_added(table.oid, table.layout.fields)
            for part in table.partitions:
                self._share(table, part, whole=False)
        lineage.aliases = {x: y for each in roots.values() for _, x, y in self.withheld(each)}
        lineage.published = [
            (oid, name)
            for oid, name in (dict(lineage.published) | former).items()
            if WHOLE in self._marks.get(oid, ()) and name not in lineage.aliases
        ]

    def _mark_added(self, oid: int, fields: Sequence[Field]) -> None:
        origin = next((x for number, x in self._marks.get(oid, {}).items() if number), None)
        if not self._settings.withhold_new_columns:
            self.lineage.columns.clear()
        elif origin and fields:
            known = self.lineage.columns.setdefault(oid, [(x.number, x.name) for x in fields])
            for each in (x for x in fields if x.number > known[-1][0]):
                self._mark(oid, each.number, origin)

    def _mark_twins(self, tables: list[Table]) -> None:
        """A table of any age may be prepared for a swap, so rule 2 has a stricter form for all."""
        marked = [(x, x.layout.names) for x in tables if x.oid in self._marks]
        for table in (x for x in tables if x.name not in self._settings.tables):
            names = table.layout.names
            for other, theirs in (x for x in marked if x[0].table != table.table):
                # Most tables with the same two columns, such as an ID and a name, are unrelated.
                is_blank = table.may_be_empty and len(names) > 2 and names == theirs
                is_derived = f"_{other.table}_" in f"_{table.table.rstrip('0123456789')}_"
                if is_derived and _are_similar(names, theirs):
                    self._share(other, table, whole=True)
                elif is_blank:
                    self._share(other, table, whole=False)

    def _mark_names(self, oid: int, names: Iterable[tuple[int, str]]) -> None:
        for number, name in names:
            if origin := name if self._excludes(name, number) else self.lineage.aliases.get(name):
                self._mark(oid, number, origin)

    def _columns(self, table: Table) -> dict[str, str]:
        """The origin of each excluded column, by its present name."""
        marks = self._marks.get(table.oid, {})
        return {x.name: marks[x.number] for x in table.layout.fields if x.number in marks}

    def _share(self, source: Table, target: Table, *, whole: bool) -> None:
        if whole and (origin := self._marks.get(source.oid, {}).get(WHOLE)):
            self._mark(target.oid, WHOLE, origin)
        self._mark_columns(target, self._columns(source))

    def _mark_columns(self, table: Table, origins: Mapping[str, str]) -> None:
        for each in table.layout.fields:
            if each.name in origins:
                self._mark(table.oid, each.number, origins[each.name])

    def _mark_copy(self, table: Table, present: Collection[str], *, is_member: bool) -> None:
        origin, columns = self._resemblance(table.oid, table.table, table.layout.names)
        if origin and not is_member:
            self._mark(table.oid, WHOLE, origin)
        for name, places in self.lineage.origins.items():  # the original may be dropped already
            if name not in present and any(x and oid not in self._tables for oid, x in places):
                columns.setdefault(name.rpartition(".")[2], name)
        self._mark_columns(table, columns)

    def _resemblance(self, oid: int, name: str, names: set[str]) -> tuple[str, dict[str, str]]:
        """The origins that a new table gets by rule 2: its own if any, and those of its columns."""
        is_usual = any(
            self._tables[each].layout.names == names and WHOLE not in self._marks.get(each, ())
            for each in self._tables.keys() & set(self.lineage.seen or ())
        )
        whole, columns = "", {}
        for other in (self._tables[x] for x in self._marks if x in self._tables and x != oid):
            theirs, is_derived = other.layout.names, other.table in name and other.table != name
            is_similar = _are_similar(names, theirs)
            if (is_derived and is_similar) or (names == theirs and not is_usual):
                whole = whole or self._marks[other.oid].get(WHOLE, "")
            if is_derived or is_similar or names <= theirs:
                columns.update(self._columns(other))
            for column, origin in self._columns(other).items():
                is_renamed = column not in names and theirs - {column} <= names
                if is_renamed and (is_derived or len(theirs) > 2):
                    columns.update(dict.fromkeys(names - theirs, origin))
        return whole, columns

    def has_columns(self, oid: int) -> bool:
        """Whether a table has excluded columns."""
        return any(self._marks.get(oid, ()))

    def withheld_keys(self, table: Table) -> set[str]:
        """The hidden columns that a table's present key would reveal."""
        key = ((x.number, x.name) for x in table.layout.fields if x.name in table.layout.key)
        return self.revealed(table.name, self.hidden(table.oid, table.name, key))

    def revealed(self, table: str, hidden: Iterable[str]) -> set[str]:
        """Which of a key's hidden columns records must not contain."""
        return {
            each
            for each in hidden
            if f"{table}.{each}" not in (self.lineage.keys or ())
            and not matches(f"{table}.{each}", *self._settings.key_columns)
        }

    def hides_partition(self, root: int, oid: int, name: str) -> bool:
        """Whether a root must not publish the rows of a table, if that is its partition."""
        origin = self._marks.get(oid, {}).get(WHOLE)
        is_inherited = origin == self._marks.get(root, {}).get(WHOLE)
        return (
            self.hides_table(oid, name) and not is_inherited and oid not in self.lineage.partitions
        )

    def outside(self, table: Table) -> list[int]:
        """The OIDs of the tables with excluded data that are no part of a table."""
        return sorted(self._marks.keys() - {table.oid, *(x.oid for x in table.partitions)})

    def hides_table(self, oid: int, name: str) -> bool:
        """Whether an exclusion has followed a table to a name."""
        is_named = name in self._settings.tables or self._settings.is_outbox(name)
        return WHOLE in self._marks.get(oid, ()) and not is_named

    def hidden(self, oid: int, table: str, columns: Iterable[tuple[int, str]]) -> set[str]:
        """Which of these columns, each with its number, record values must not contain."""
        return {
            name
            for number, name in columns
            if not self._permits(oid, number, f"{table}.{name}")
            or self.history.withholds(oid, number, table, name)
        }

    def hidden_in_change(
        self, oid: int, table: str, sent: Sequence[str], fields: Sequence[Field]
    ) -> set[str] | None:
        """The hidden columns of a change that may be older than ``fields``; None hides it all."""
        settings, now = self._settings, self._tables.get(oid)
        if self.hides_table(oid, table) and (oid, table) not in self.lineage.published:
            return None
        found = {each for each in sent if not settings.includes(f"{table}.{each}")}
        if not self.hide_anything:
            return found
        if now:
            self._mark_names(oid, ((x.number, f"{now.name}.{x.name}") for x in fields))
        # Up to the first dropped column, a name that only the change shows has a certain number.
        pairs = enumerate(zip(fields, sent, strict=False), 1)
        self._mark_names(oid, ((n, f"{table}.{name}") for n, (x, name) in pairs if x.number == n))
        names = {each.number: each.name for each in fields}
        self._mark_added(oid, fields)
        if first := dict(self.lineage.columns.get(oid, ())):  # a later column may be dropped by now
            kept = [name for number, name in names.items() if number in first]
            added = set(sent[len(kept) :]).difference(kept, first.values())
            found |= {each for each in added if f"{table}.{each}" not in settings.columns}
        for number in {*self.marks(oid), *self.history.of(oid).unpublished}:
            known = {self.marks(oid).get(number, "").rpartition(".")[2], names.get(number, "")}
            possible = possible_names(number, known, sent, fields)
            found |= self.hidden(oid, table, ((number, each) for each in possible))
        return found

    def hidden_in_unseen(self, oid: int, table: str, sent: Sequence[str]) -> set[str] | None:
        """Apply rule 2 to a change of a table that was dropped before any catalog showed it."""
        whole, columns = self._resemblance(oid, table.partition(".")[2], set(sent))
        return None if whole else columns.keys() & set(sent)

    def withheld(self, table: Table) -> Iterator[tuple[int, str, str]]:
        """The number, name and origin of what the settings alone would publish of a table."""
        settings, marks = self._settings, self._marks.get(table.oid)
        if not marks or not settings.captures(table.name) or settings.is_outbox(table.name):
            return
        if self.hides_table(table.oid, table.name):
            yield WHOLE, table.name, marks[WHOLE]
            return
        for each in table.layout.fields:
            name = f"{table.name}.{each.name}"
            if settings.includes(name) and not self._permits(table.oid, each.number, name):
                yield each.number, name, marks[each.number]


def _are_similar(names: set[str], others: set[str]) -> bool:
    return 2 * len(names & others) > len(names | others)


def _may_match(table: str, pattern: str) -> bool:
    """Whether a pattern could match some column of a table."""
    return pattern.startswith("re:") or matches(table, pattern.rpartition(".")[0] or "*")


def _names(table: Table, name: str) -> Iterator[tuple[int, str]]:
    """The names by which settings would refer to a table and its columns."""
    yield WHOLE, name
    yield from ((each.number, f"{name}.{each.name}") for each in table.layout.fields)
