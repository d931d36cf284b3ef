"""Keeps excluded data unpublished when it gets another name. Pure.

Settings exclude by name. The position stores which tables and column numbers had such a name, the
exclusion's *origin*.

Rules:
    1. A table or column keeps its exclusion when it is renamed or detached.
    2. A column *waits* for a decision if it is added beside an excluded one, unless it is a boolean
       or a timestamp. So does a new table's column whose name is excluded in another table.
    3. An exact name in ``tables`` or ``columns`` overrides rules 1 and 2, but not `ColumnHistory`.
    4. An exclusion ends when its origin exists, and the settings no longer exclude it.
    5. A record key gains no hidden column, unless ``key_columns`` permits that.
    6. A root does not publish the rows of an excluded table that was attached to it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._postgres.columns import ColumnHistory
from streambus_connect._postgres.guesses.interface import Guesses
from streambus_connect._postgres.position import Columns
from streambus_connect._postgres.settings import PostgresSettings, Release, matches
from streambus_connect._postgres.shapes import stored_key

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from streambus_connect._postgres.position import Lineage, Member, Place
    from streambus_connect._postgres.shapes import Field
    from streambus_connect._postgres.tables import Table

WHOLE = 0
"""The column number that stands for a whole table."""
_EXEMPT_TYPES = frozenset({16, 1114, 1184})
"""The OIDs of boolean, timestamp and timestamptz."""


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
    """Applies the rules to a lineage, which it updates in place.

    Attributes:
        tables: The last catalog, by OID.
        guesses: May withhold more than the rules do.
    """

    def __init__(self, settings: PostgresSettings, lineage: Lineage, defaults: Release) -> None:
        self._settings, self.lineage = settings, lineage
        self.tables: dict[int, Table] = {}
        self._marks: dict[int, dict[int, str]] = {}  # the origin, by OID and column number
        self._withholds_new_columns = settings.choices(defaults).withhold_new_columns
        self._followed: object = None
        self.guesses = Guesses()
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

    def _excludes(self, name: str, number: int) -> bool:
        settings = self._settings
        return matches(name, *(settings.exclude_columns if number else settings.exclude_tables))

    def _mark(self, oid: int, number: int, origin: str) -> None:
        if number not in (marks := self._marks.setdefault(oid, {})):
            marks[number] = origin
            self.lineage.origins.setdefault(origin, []).append((oid, number))

    def withhold(self, oid: int, number: int, origin: str) -> None:
        """Let a place wait for a decision, unless it has an exclusion already."""
        if number and number not in self.marks(oid) and self.lineage.waiting is not None:
            self.lineage.waiting.append((oid, number))
        self._mark(oid, number, origin)

    def waits(self, oid: int, number: int) -> bool:
        """Whether a column is marked, although the settings have never excluded it."""
        return (oid, number) in (self.lineage.waiting or ())

    def forget(self, places: Collection[Place]) -> None:
        """End the exclusion of some places."""
        self.history.forget(places)
        if self.lineage.waiting:
            self.lineage.waiting = [each for each in self.lineage.waiting if each not in places]
        origins, self.lineage.origins, self._marks = self.lineage.origins, {}, {}
        for origin, marked in origins.items():
            for each in marked:
                if each not in places:
                    self._mark(*each, origin)

    def dropped(self) -> set[Place]:
        """The excluded places that no longer exist. Unread changes can still contain them."""
        places = self.history.places().union(*self.lineage.origins.values())
        tables = (self.tables[oid] for oid in self.tables.keys() & dict(places))
        present = {(x.oid, number) for x in tables for number, _ in setting_names(x, x.name)}
        return places - present

    def on_upgrade(self, tables: list[Table], members: Collection[int]) -> None:
        """Begin a lineage after 0.8.0. The selected tables that it has not read are new."""
        new = {x.oid for x in tables if self._settings.captures(x.name) and x.oid not in members}
        self.lineage.seen = [each.oid for each in tables if each.oid not in new]
        self.lineage.history |= {each: Columns(is_new=True) for each in new}
        self.lineage.waiting = []

    def follow(
        self, tables: list[Table], members: Mapping[str, Member], *, is_via_root: bool
    ) -> None:
        """Adopt a newer catalog. ``members`` has the tables that the source reads."""
        self.tables = {each.oid: each for each in tables}
        if self.are_used:
            marked = {oid for oid, marks in self._marks.items() if WHOLE in marks}
            oids = {name: each.oid for name, each in members.items()}
            self._follow_names(tables, oids, is_via_root=is_via_root)
            self._accept_partitions(marked, {x.oid: x for x in members.values()})
        else:
            self.lineage.seen, self.lineage.columns, self.lineage.partitions = None, {}, []
            self.lineage.waiting = None
        if self.hide_anything:
            self.history.follow(tables, self._marks, self.guesses)
            self._accept_keys(members)
        else:
            self.lineage.keys = self.lineage.patterns = None
            self.lineage.history, self.lineage.renamed = {}, []

    def _accept_partitions(self, marked: set[int], members: Mapping[int, Member]) -> None:
        """Excluding a partition has no effect on its root, unless it was a table of its own."""
        accepted = {x for x in self.lineage.partitions if WHOLE in self._marks.get(x, ())}
        for part in (self.tables[x] for x in self._marks.keys() & self.tables.keys() - marked):
            roots = (members[each] for each in part.ancestors if each in members)
            is_new = part.attached and any(part.attached not in x.attached for x in roots)
            is_root_shown = any(WHOLE not in self._marks.get(x, ()) for x in part.ancestors)
            if WHOLE in self._marks[part.oid] and is_root_shown and not is_new:
                accepted.add(part.oid)
        self.lineage.partitions = sorted(accepted)

    def _accept_keys(self, members: Mapping[str, Member]) -> None:
        """Keys keep the columns that they had at the first look, or when those became hidden."""
        accepted = list(self.lineage.keys or ())
        for table in (x for x in self.tables.values() if self._settings.captures(x.name)):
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
        present = {
            name: number for each in tables for number, name in setting_names(each, each.name)
        }
        for origin in {*lineage.origins, *lineage.aliases.values()} & present.keys():
            if not self._excludes(origin, present[origin]):
                self.forget(set(lineage.origins.get(origin, ())))
                lineage.aliases = {x: y for x, y in lineage.aliases.items() if y != origin}
        former = {oid: name for name, oid in members.items()}
        ordered = sorted(tables, key=lambda each: len(each.ancestors))
        for table in ordered:
            for name in dict.fromkeys((table.name, former.get(table.oid, table.name))):
                self._mark_names(table.oid, setting_names(table, name))
            for part in table.partitions:
                self._share(table, part, whole=is_via_root)
        for table in ordered:
            if is_via_root and self._settings.captures(table.name):
                for part in table.partitions:  # its rows are published as the root's
                    self._share(part, table, whole=False)
        roots = {each.oid: each for each in tables if not each.ancestors}
        if lineage.waiting is None:
            lineage.waiting = list(self._unexplained())
        for table in roots.values():
            self._mark_namesakes(table)
        self.guesses.on_tables(members)
        lineage.seen = list(roots)
        lineage.columns = {x: y for x, y in lineage.columns.items() if self.has_columns(x)}
        for table in (x for x in tables if x.oid in roots or x.oid in former):
            self._mark_added(table.oid, table.name, table.layout.fields)
            for part in table.partitions:
                self._share(table, part, whole=False)
        lineage.aliases = {x: y for each in roots.values() for _, x, y in self.withheld(each)}
        lineage.published = [
            (oid, name)
            for oid, name in (dict(lineage.published) | former).items()
            if WHOLE in self._marks.get(oid, ()) and name not in lineage.aliases
        ]

    def _unexplained(self) -> Iterator[Place]:
        """The waiting columns of a lineage that does not list them, as that of 0.9.0.

        An origin's first place had its name. Rule 1 passes it on only to columns of the same name.
        """
        names = {(x.oid, y.number): y.name for x in self.tables.values() for y in x.layout.fields}
        for origin, (first, *others) in self.lineage.origins.items():
            usual = None, names.get(first), origin.rpartition(".")[2]
            yield from (each for each in others if names.get(each) not in usual)

    def _namesake(self, column: str) -> str | None:
        """An exclusion of a column by this name. One of all a table's columns names none."""
        suffix = f".{column}"
        for each in (*self.lineage.origins, *self._settings.exclude_columns):
            if each.endswith(suffix):
                unnamed = f"{each.removesuffix(suffix)}.\0"
                patterns = (x for x in self._settings.exclude_columns if not matches(unnamed, x))
                if matches(each, *patterns):
                    return each
        return None

    def _mark_namesakes(self, table: Table) -> None:
        """A column is judged when it appears, so a later exclusion leaves it published."""
        entry, lineage = self.history.of(table.oid), self.lineage
        if entry.is_new and (table.oid in lineage.history or lineage.patterns is not None):
            for each in (x for x in table.layout.fields if x.number > entry.width):
                if origin := self._namesake(each.name):
                    self.withhold(table.oid, each.number, origin)

    def _mark_added(self, oid: int, table: str, fields: Sequence[Field]) -> None:
        listed = (x.number for x in fields if f"{table}.{x.name}" in self._settings.columns)
        settled = {WHOLE, *(each for each in listed if self.waits(oid, each))}
        origin = next((x for number, x in self.marks(oid).items() if number not in settled), None)
        if not (origin and self._withholds_new_columns):
            self.lineage.columns.pop(oid, None)
        elif fields:
            known = self.lineage.columns.setdefault(oid, [(x.number, x.name) for x in fields])
            for each in fields:
                if each.number > known[-1][0] and each.type_oid not in _EXEMPT_TYPES:
                    self.withhold(oid, each.number, origin)

    def _mark_names(self, oid: int, names: Iterable[tuple[int, str]]) -> None:
        lineage = self.lineage
        for number, name in names:
            if self._excludes(name, number):
                self._mark(oid, number, name)
                if lineage.waiting and self.waits(oid, number):
                    lineage.waiting.remove((oid, number))
            elif origin := lineage.aliases.get(name):
                self.withhold(oid, number, origin)

    def columns(self, table: Table) -> dict[str, str]:
        """The origin of each excluded column, by its present name."""
        marks = self._marks.get(table.oid, {})
        return {x.name: marks[x.number] for x in table.layout.fields if x.number in marks}

    def _share(self, source: Table, target: Table, *, whole: bool) -> None:
        if whole and (origin := self._marks.get(source.oid, {}).get(WHOLE)):
            self._mark(target.oid, WHOLE, origin)
        marks = self.marks(source.oid)
        numbers = {each.name: each.number for each in source.layout.fields if each.number in marks}
        for each in (x for x in target.layout.fields if x.name in numbers):
            mark = self.withhold if self.waits(source.oid, numbers[each.name]) else self._mark
            mark(target.oid, each.number, marks[numbers[each.name]])

    def on_partition(self, root: int, name: str, columns: Collection[str]) -> bool:
        """Exclude some columns of a partition in its root too. Return whether any is new."""
        count = len(self.marks(root))
        for each in self.tables[root].layout.fields if root in self.tables else ():
            if each.name in columns:
                self._mark(root, each.number, f"{name}.{each.name}")
        return len(self.marks(root)) > count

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

    def unsettled(self, table: Table) -> tuple[tuple[int, str], ...]:
        """The number and name of each column that the settings select, but no record contains."""
        numbers = {each[0] for each in (*self.withheld(table), *self.history.withheld(table))}
        fields = (each for each in table.layout.fields if each.number in numbers)
        return tuple((x.number, x.name) for x in fields if x.name not in table.layout.key)

    def hidden_in_change(
        self, oid: int, table: str, types: Mapping[str, int], fields: Sequence[Field]
    ) -> set[str] | None:
        """The hidden columns of a change that may be older than ``fields``; None hides it all.

        ``types`` has the type's OID for each of the change's columns, in their order.
        """
        settings, now, sent = self._settings, self.tables.get(oid), list(types)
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
        self._mark_added(oid, table, fields)
        if now and self.history.of(oid).is_new:
            found |= self.namesakes(table, types.keys() - now.layout.names)
        if first := dict(self.lineage.columns.get(oid, ())):  # a later column may be dropped by now
            kept = [name for number, name in names.items() if number in first]
            added = set(sent[len(kept) :]).difference(kept, first.values())
            added = {each for each in added if types[each] not in _EXEMPT_TYPES}
            found |= {each for each in added if f"{table}.{each}" not in settings.columns}
        for number in {*self.marks(oid), *self.history.of(oid).unpublished}:
            known = {self.marks(oid).get(number, "").rpartition(".")[2], names.get(number, "")}
            possible = possible_names(number, known, sent, fields)
            found |= self.hidden(oid, table, ((number, each) for each in possible))
        return found

    def namesakes(self, table: str, columns: Iterable[str]) -> set[str]:
        """Apply rule 2 to columns of a new table that only a change shows."""
        listed = self._settings.columns
        return {x for x in columns if f"{table}.{x}" not in listed and self._namesake(x)}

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


def setting_names(table: Table, name: str) -> Iterator[tuple[int, str]]:
    """The names by which settings would refer to a table and its columns."""
    yield WHOLE, name
    yield from ((each.number, f"{name}.{each.name}") for each in table.layout.fields)
