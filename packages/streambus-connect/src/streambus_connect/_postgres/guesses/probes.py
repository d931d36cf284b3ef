"""Compares a row with unpublished data, before it is published.

No catalog shows that a statement has copied values. A column counts as a copy if:

- it is new, and one of its first distinctive values is also in an unpublished column of any table,
  or that column can no longer be searched;
- it is new, and holds fragments of unpublished values of related rows (`has_fragments`);
- it begins to repeat an unpublished value of its own row (`Repeats`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from streambus_connect._postgres.catalog import read_definition
from streambus_connect._postgres.connection import identifier
from streambus_connect._postgres.exclusions import WHOLE, possible_names
from streambus_connect._postgres.guesses.candidates import COMMON_TYPES, UNSAMPLED_TYPES, Candidates
from streambus_connect._postgres.guesses.fragments import MATCHES_MIN, has_fragments
from streambus_connect._postgres.guesses.repeats import (
    LENGTH_MIN,
    SHORT_NUMBER,
    TEXT_LENGTH_MIN,
    Repeats,
)
from streambus_connect._postgres.guesses.resemblance import Resemblance
from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from streambus_connect._plugin import Context
    from streambus_connect._postgres.catalog import Definition
    from streambus_connect._postgres.connection import Connection
    from streambus_connect._postgres.pgoutput import Change, Relation, Row
    from streambus_connect._postgres.publication import Publication
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.tables import Table

_VALUES_MAX = 3
"""After so many distinct values without a match, a column is no copy."""
_ROWS_MAX = 1_000_000
"""How many rows one search reads, in all tables together."""
_WARNED_LENGTH_MIN = 8
_TEXT_TYPES = (17, 25, 1042, 1043)
_IS_READABLE = """
    SELECT has_schema_privilege(relnamespace, 'USAGE') AND NOT row_security_active(oid)
    FROM pg_class WHERE oid = {}
"""
# The statement has only hashes, because the server may log it.
_SEARCH = """
    SET LOCAL lock_timeout = '5s'; SET LOCAL statement_timeout = '20s';
    SELECT string_agg(DISTINCT hash, ' ')
    FROM (SELECT concat({column}) AS value FROM {table} LIMIT {rows}) t,
        encode(sha256(convert_to(value, 'UTF8')), 'hex') hash
    WHERE hash = ANY ('{{{hashes}}}')
"""


class _Original(NamedTuple):
    """An unpublished column. ``origin`` is its exclusion, or empty if it is only unlisted."""

    table: Table
    number: int
    origin: str
    length_min: int


class Probe:
    """Checks the rows of one version of a table.

    Attributes:
        unchecked: The name and the values so far of each column to check, by its index in a row.
    """

    def __init__(
        self,
        settings: PostgresSettings,
        context: Context,
        connection: Connection,
        publication: Publication,
        relation: Relation,
        definition: Definition,
        hidden: Collection[str],
    ) -> None:
        self._settings, self._connection, self._publication = settings, connection, publication
        self._exclusions, self._oid = publication.exclusions, relation.oid
        self._numbers = {each.name: each.number for each in definition.columns}
        self._hidden: list[int] = []
        self._lsn = 0
        self.unchecked: dict[int, tuple[str, set[str]]] = {}
        self._names = [each.name for each in relation.columns]
        self._published: dict[int, int] = {}  # column numbers by index
        self._unsampled: dict[int, set[str]] = {}  # the values so far by index
        self._table = table = publication.catalog.get(relation.oid)
        self._repeats: Repeats | None = None
        self._candidates = history = Candidates(settings, self._exclusions)
        self._warn, self._name = context.warn, f"{relation.schema}.{relation.table}"
        self._omitted = [index for index, name in enumerate(self._names) if name in hidden]
        if not history.are_compared:
            return
        key = definition.key_of(relation)
        for index, each in enumerate(relation.columns):
            number = self._numbers.get(each.name, 0)  # 0 if it was renamed or dropped since
            if each.name in hidden:
                self._hidden += [index] * (each.name not in key)
            elif not history.is_confirmed(number, f"{self._name}.{each.name}"):
                self._published[index] = number = number or self._renamed(each.name)
                is_new = each.name not in self._numbers or history.is_unchecked(self._oid, number)
                if is_new and each.type_oid not in COMMON_TYPES:
                    self.unchecked[index] = each.name, set()
                if history.is_unsampled(self._oid, number) and each.type_oid not in UNSAMPLED_TYPES:
                    self._unsampled[index] = set()
        self._lsn = connection.insert_lsn() if self.unchecked or self._unsampled else 0
        if table and history.of(table.oid).baselines:
            columns = relation, hidden, self._published
            self._repeats = Repeats(connection, self._exclusions, history, table, *columns)

    def _renamed(self, name: str) -> int:
        """The number of the column that had a name in the change; 0 if it was dropped since."""
        fields = self._table.layout.fields if self._table else []
        others = (each.number for each in fields if each.name not in self._names)
        return next((x for x in others if name in possible_names(x, (), self._names, fields)), 0)

    @property
    def is_needed(self) -> bool:
        """Whether a further row could show a copy."""
        return bool(self._omitted or self.unchecked or self._unsampled)

    def stored_copies(self) -> set[str]:
        """Exclude the columns that stored rows show to be copies, and return their names."""
        found = self._repeats.in_table() if self._repeats else set()
        return self._exclude(found)

    def copies(self, change: Change) -> set[str]:
        """Exclude the columns that a change shows to be copies, and return their names."""
        found = self._whole_copies(change) if self.unchecked else set()
        if self._repeats and (indexes := self._repeats.in_change(change)):
            found |= self._exclude(indexes)
        if self._unsampled:
            found |= self._exclude(set(self._with_fragments(change)))
        if change.new and not found:
            self._warn_of_copies(change.new)
        return found

    def _warn_of_copies(self, row: Row) -> None:
        """An application may write a value twice on purpose, so the row is still published."""
        for at in self._omitted:
            if len(text := row[at] or "") >= _WARNED_LENGTH_MIN and row.count(text) > 1:
                for index in {n for n, x in enumerate(row) if x == text}.difference(self._omitted):
                    self._warn(
                        f"{self._name}.{self._names[index]} has published a value of the"
                        f" unpublished column {self._names[at]}; unless that is intended, add it"
                        " to exclude_columns"
                    )

    def _exclude(self, indexes: set[int]) -> set[str]:
        for index in indexes:
            self.unchecked.pop(index, None)
            self._unsampled.pop(index, None)
            if number := self._published.pop(index):
                self._candidates.on_checked(self._oid, number, "")
        return {self._names[each] for each in indexes}

    def _with_fragments(self, change: Change) -> Iterator[int]:
        """Take a sample before each of a column's first values."""
        history, row = self._candidates, change.new or change.old or []
        is_current = change.op == b"r" or change.lsn >= self._lsn
        for index, seen in list(self._unsampled.items()):
            if not (text := row[index]) or text in seen:
                continue
            number, is_last = self._published[index], len(seen) >= MATCHES_MIN
            if is_last and not is_current:  # the samples so far are newer than this change
                continue
            seen.add(text)
            name = next((x for x, y in self._numbers.items() if y == number), None)
            if not (self._table and name and history.is_unsampled(self._oid, number)):
                del self._unsampled[index]
            elif has_fragments(self._connection, self._publication, self._table, number, name):
                yield index
            elif is_last:
                del self._unsampled[index]
                history.of(self._oid).unsampled.pop(number, None)

    def _whole_copies(self, change: Change) -> set[str]:
        found = set()
        # In an older change, the name may belong to a column that was dropped since.
        is_current = change.op == b"r" or change.lsn >= self._lsn
        for row in filter(None, (change.old, change.new)):
            values = {
                index: text
                for index, (_, seen) in self.unchecked.items()
                if len(text := row[index] or "") >= LENGTH_MIN
                and (is_current or len(seen) < _VALUES_MAX)
                and not (text in seen or SHORT_NUMBER.fullmatch(text))
            }
            if not values:
                continue
            origins = self._search(set(values.values()))
            for index, text in values.items():
                name, seen = self.unchecked[index]
                seen.add(text)
                if any(row[each] == text for each in self._hidden if each < index):
                    origins.setdefault(text, "")
                if text in origins:
                    found.add(name)
                if text in origins or (is_current and len(seen) >= _VALUES_MAX):
                    del self.unchecked[index]
                    if number := self._numbers.get(name):
                        self._candidates.on_checked(self._oid, number, origins.get(text))
        return found

    def _originals(self) -> Iterator[_Original]:
        """An excluded table may itself be a copy, such as a history, so fewer of those count."""
        exclusions, history = self._exclusions, self._exclusions.history
        published = dict(exclusions.lineage.published)
        for table in self._publication.outermost:
            marks, entry = exclusions.marks(table.oid), history.of(table.oid)
            is_secret = marks.get(WHOLE) in self._settings.exclude_tables and not (
                entry.is_new or table.oid in published or table.name in self._publication.tables
            )
            for each in (x for x in table.layout.fields if x.type_oid not in COMMON_TYPES):
                is_hidden = each.number in entry.unpublished and each.name not in table.layout.key
                if is_hidden and each.number in marks:
                    yield _Original(table, each.number, marks[each.number], LENGTH_MIN)
                elif each.type_oid in _TEXT_TYPES and (
                    is_hidden or (is_secret and history.of(self._oid).is_new)
                ):
                    yield _Original(table, each.number, "", TEXT_LENGTH_MIN)

    def _search(self, values: set[str]) -> dict[str, str]:
        """The origin of each value that may be an unpublished one."""
        if (
            origin := Resemblance(self._settings, self._exclusions).lost_origin(self._oid)
        ) is not None:
            return dict.fromkeys(values, origin)
        found: dict[str, str] = {}
        originals = list(self._originals())
        for each in originals:
            if wanted := {x for x in values - found.keys() if len(x) >= each.length_min}:
                matches = self._matches(each, wanted, _ROWS_MAX // len(originals))
                found |= dict.fromkeys(matches, each.origin)
        return found

    def _matches(self, original: _Original, values: set[str], rows: int) -> set[str]:
        connection, table = self._connection, original.table
        columns = read_definition(connection, table.oid).columns
        if not (column := next((x for x in columns if x.number == original.number), None)):
            return values if original.origin else set()
        if not column.is_readable or connection.execute(_IS_READABLE.format(table.oid)) == ["f"]:
            return set()
        hashes = {sha256(x.encode(errors="surrogateescape")).hexdigest(): x for x in values}
        query = _SEARCH.format(
            column=identifier(column.name), table=table.sql, rows=rows, hashes=",".join(hashes)
        )
        try:
            return {hashes[each] for each in connection.execute(query)[0].split()}
        except OutageError:
            connection.execute("SELECT")  # a lost connection ends the attempt instead
            return values
