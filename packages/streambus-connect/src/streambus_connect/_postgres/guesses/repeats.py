"""Finds the published columns into which an update has copied an unpublished value of its row.

A pair of columns is *accepted* if the application keeps a value in both: they repeated each other
in the *baseline*, which is the source's first sight of the unpublished values, or in an insert.
So is a pair that repeats in only a few rows. A migration changes many, and an application's user
must not be able to remove a column from the copies by entering one value twice.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from streambus_connect._postgres.catalog import is_locked, query_rows
from streambus_connect._postgres.connection import identifier
from streambus_connect._postgres.exclusions import possible_names
from streambus_connect._postgres.guesses.candidates import COMMON_TYPES, Candidates
from streambus_connect._postgres.guesses.fragments import always_derived, first_rows
from streambus_connect._postgres.position import Baseline

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from streambus_connect._postgres.connection import Connection
    from streambus_connect._postgres.exclusions import Exclusions
    from streambus_connect._postgres.pgoutput import Change, Relation
    from streambus_connect._postgres.publication import Publication
    from streambus_connect._postgres.tables import Table

LENGTH_MIN, TEXT_LENGTH_MIN = 5, 12
"""The second applies where ordinary words occur: inside other text, and in unlisted columns."""
SHORT_NUMBER = re.compile(r"-?\d{0,8}(\.\d*)?")
_SKIPPED_TYPES = COMMON_TYPES | {1082}  # also dates
_COMPARISONS_MAX = 200_000
_HORIZON = "SELECT pg_snapshot_xmin(pg_current_snapshot())"
_IS_OLDER = "age(xmin) > age('{}'::xid) AND pg_snapshot_xmax(pg_current_snapshot()) < '{}'"
_PAIRS = """
    SELECT DISTINCT json_build_array(o.number, CASE WHEN {repeats} THEN c.number ELSE 0 END)::jsonb
    FROM (SELECT {names} FROM {table} WHERE {condition} LIMIT {rows}) t,
        LATERAL (VALUES {originals}) o(number, value), LATERAL (VALUES {copies}) c(number, value)
    WHERE length(o.value) >= (ARRAY{lengths})[array_position(ARRAY{numbers}, o.number)]
        AND o.value !~ '^{short}$'
"""
_COUNTS = """
    SELECT json_build_array(
        count(*), count(*) FILTER (WHERE {repeats} AND length(original) >= {length}))
    FROM (SELECT concat({original}) COLLATE "C", concat({copy}) COLLATE "C" FROM {table})
        t(original, copy)
"""
_MIGRATION_ROWS_MIN = 10


def _repeats(value: str | None, original: str) -> bool:
    return value == original or (len(original) >= TEXT_LENGTH_MIN and original in (value or ""))


def _repeats_sql(value: str, original: str) -> str:
    """`_repeats` for stored rows, which are too many to fetch. The arguments are SQL."""
    is_inside = f"length({original}) >= {TEXT_LENGTH_MIN} AND strpos({value}, {original}) > 0"
    return f"({value} = {original} OR {is_inside})"


def _length_min(exclusions: Exclusions, oid: int, number: int) -> int:
    return LENGTH_MIN if number in exclusions.marks(oid) else TEXT_LENGTH_MIN


def _stored_pairs(
    connection: Connection,
    table: Table,
    lengths: Mapping[int, int],
    numbers: Collection[int],
    comparisons: int = _COMPARISONS_MAX,
    condition: str = "true",
) -> set[tuple[int, int]]:
    """The originals in ``lengths`` that have values, with each column that repeats one, or 0."""
    fields = [x for x in table.layout.fields if x.type_oid not in _SKIPPED_TYPES]
    names = {x.number: identifier(x.name) for x in fields if x.number in {*lengths, *numbers}}
    originals, copies = (
        [f'({x}, concat(t.{names[x]}) COLLATE "C")' for x in each if x in names]
        for each in (lengths, numbers)
    )
    if not originals:
        return set()
    query = _PAIRS.format(
        names=", ".join(names.values()),
        table=table.sql,
        condition=condition,
        rows=max(comparisons // (len(originals) * len(copies) or 1), 100),
        originals=", ".join(originals),
        copies=", ".join(copies) or "(0, '')",
        lengths=list(lengths.values()),
        numbers=list(lengths),
        repeats=_repeats_sql("c.value", "o.value"),
        short=SHORT_NUMBER.pattern,
    )
    return set(query_rows(connection, tuple[int, int], query))


def _is_isolated(connection: Connection, table: Table, original: int, copy: int) -> bool:
    """Whether the stored rows show that few of them repeat a value; False in doubt.

    If none does, the rows have changed again, and no longer show how many had a copy.
    """
    names = {each.number: identifier(each.name) for each in table.layout.fields}
    if not {original, copy} <= names.keys():
        return False
    query = _COUNTS.format(
        table=table.sql,
        original=names[original],
        copy=names[copy],
        length=LENGTH_MIN,
        repeats=_repeats_sql("copy", "original"),
    )
    counts = query_rows(connection, tuple[int, int], query)
    return any(0 < repeats < min(rows / 2, _MIGRATION_ROWS_MIN) for rows, repeats in counts)


def take_baselines(connection: Connection, publication: Publication, history: Candidates) -> None:
    """Accept the repeats of the columns that the settings have just hidden or published."""
    exclusions = publication.exclusions
    tables = publication.tables.values()
    added = {x.oid: history.without_baseline(x, exclusions.marks(x.oid)) for x in tables}
    due = [each for each in tables if added[each.oid] or history.of(each.oid).released]
    for table in (each for each in due if not is_locked(connection, each.oid)):
        entry, new, shown = history.of(table.oid), added[table.oid], publication.shown(table)
        numbers = [each.number for each in table.layout.fields if each.name in shown]
        lengths = {x: _length_min(exclusions, table.oid, x) for x in (*entry.baselines, *new)}
        xid, lsn = int(connection.execute(_HORIZON)[0]), connection.insert_lsn()
        pairs = _stored_pairs(connection, table, lengths, numbers, _COMPARISONS_MAX // len(due))
        entry.accepted += sorted(
            (x, y) for x, y in pairs if y and (x in new or y in entry.released)
        )
        entry.baselines |= {x: Baseline(lsn if x in dict(pairs) else 0, xid) for x in new}
        rows = first_rows(connection, table, [*lengths, *numbers])
        history.on_derived(table.oid, always_derived(rows, new, numbers))
        history.on_derived(table.oid, always_derived(rows, lengths, entry.released))
        entry.released = []


class Repeats:
    """Checks the rows of one version of a table.

    Args:
        connection: Shows the table's present rows.
        exclusions: Tells excluded columns from unlisted ones.
        history: Stores the baselines and the accepted pairs.
        table: The table in the last catalog.
        relation: The version.
        hidden: Its unpublished columns.
        checked: The number of each column to check, by its index in a row; 0 if it was dropped.
    """

    def __init__(
        self,
        connection: Connection,
        exclusions: Exclusions,
        history: Candidates,
        table: Table,
        relation: Relation,
        hidden: Collection[str],
        checked: Mapping[int, int],
    ) -> None:
        self._connection, self._table, self._checked = connection, table, checked
        self._history, self._entry = history, history.of(table.oid)
        sent = [each.name for each in relation.columns]
        self._identity = {at for at, name in enumerate(sent) if name in relation.identity}
        fields = [x for x in table.layout.fields if x.name in sent or not x.generated]
        names = {each.number: [each.name] for each in fields}
        self._skipped = {each.number for each in fields if each.type_oid in _SKIPPED_TYPES}
        self._lengths = {x: _length_min(exclusions, table.oid, x) for x in self._entry.baselines}
        self.originals = [
            (sent.index(name), number)
            for number in self._lengths
            for name in possible_names(number, names.get(number, ()), sent, fields)
            if name in hidden and name not in table.layout.key
        ]
        self._unseen = {x for x, each in self._entry.baselines.items() if not each.lsn}

    def in_table(self) -> set[int]:
        """The indexes of the copies in stored rows, whose updates a gap may have skipped."""
        lengths = {x: y for x, y in self._lengths.items() if x not in self._unseen}
        pairs = _stored_pairs(self._connection, self._table, lengths, self._checked.values())
        found = {y for x, y in pairs if y and not self._accepts(x, y, is_intended=False)}
        return {index for index, number in self._checked.items() if number in found}

    def in_change(self, change: Change) -> set[int]:
        """The indexes of the copies in a change."""
        old, new = change.old, change.new
        found: set[int] = set()
        if new:
            published = "\0".join([new[each] or "" for each in self._checked])
            for at, original in self.originals:
                for text in (new[at], old and old[at]):
                    if text and (text in published or original in self._unseen):
                        found.update(self._copies(change, original, text))
        return found

    def _copies(self, change: Change, original: int, text: str) -> Iterator[int]:
        old, new, baseline = change.old, change.new or [], self._entry.baselines.get(original)
        if baseline and original in self._unseen:
            self._unseen.remove(original)
            row = {number: new[at] or "" for at, number in self._checked.items()}
            if change.op == b"c" and not baseline.lsn:
                found = always_derived([row | {original: text}], [original], row)
                self._history.on_derived(self._table.oid, found)
            baseline.lsn = baseline.lsn or change.lsn + 1
        is_common = len(text) < self._lengths[original] or SHORT_NUMBER.fullmatch(text)
        if not baseline or is_common or original in self._skipped:
            return
        is_given = change.op == b"c" or change.lsn < baseline.lsn
        for index, number in self._checked.items():
            if _repeats(new[index], text) and number not in self._skipped:
                # An update without an old row has not changed the replica identity.
                had_value = _repeats(old[index], text) if old else index in self._identity
                if not self._accepts(original, number, is_intended=is_given or had_value):
                    yield index

    def _accepts(self, original: int, number: int, *, is_intended: bool) -> bool:
        """A baseline reads only some rows, so this searches more of those that are as old."""
        pair, entry = (original, number), self._entry
        if pair in entry.accepted:
            return True
        if not (is_intended or _is_isolated(self._connection, self._table, *pair)):
            xid, lengths = entry.baselines[original].xid, {original: self._lengths[original]}
            limits = 10 * _COMPARISONS_MAX, _IS_OLDER.format(xid % 2**32, xid + 2**31)
            if pair not in _stored_pairs(self._connection, self._table, lengths, [number], *limits):
                return False
        entry.accepted.append(pair)
        return True
