"""Finds the columns that hold a short, partial or reformatted copy of an unpublished column.

Any four digits end some card number, so such a value proves nothing alone. It is therefore compared
only with its own row and with joined rows, and nearly all values of the column must match.
"""
# ruff: noqa: S608 - names are quoted

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from streambus_connect._postgres.catalog import query_rows
from streambus_connect._postgres.connection import identifier
from streambus_connect._postgres.guesses.candidates import UNSAMPLED_TYPES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from streambus_connect._postgres.connection import Connection
    from streambus_connect._postgres.publication import Publication
    from streambus_connect._postgres.tables import Table

_Row = dict[int, str]
"""Texts by column number. A sample has the examined value at 0."""
_ROWS_MAX, _CHARACTERS_MAX = 100, 1000
_PART_MIN = 4
MATCHES_MIN = 3
"""How many distinct values must match, unless one is a number of `_PART_MIN` digits."""
_JOINS = """
    SELECT json_build_array(other, string_agg(format('c.%I = o.%I', c.attname, o.attname), ' AND '))
    FROM pg_constraint k, unnest(conkey, confkey) u(x, y),
        LATERAL (VALUES (conrelid, x, confrelid::int8, y), (confrelid, y, conrelid::int8, x))
            v(own, mine, other, theirs)
    JOIN pg_attribute c ON (c.attrelid, c.attnum) = (own, mine)
    JOIN pg_attribute o ON (o.attrelid, o.attnum) = (other::oid, theirs)
    WHERE contype = 'f' AND own = {0} AND other <> {0} GROUP BY k.oid, other
"""


def _plain(text: str) -> str:
    return re.sub(r"[\W_]", "", text).casefold()


def _overlaps(value: str, original: str) -> bool:
    return original.startswith(value) or original.endswith(value) or original in value


def _pairs(rows: Iterable[_Row], number: int, original: int) -> set[tuple[str, str]]:
    texts = ((_plain(row.get(number, "")), _plain(row.get(original, ""))) for row in rows)
    return set(filter(all, texts))


def is_derived(pairs: Collection[tuple[str, str]]) -> bool:
    """Whether values come from their originals. One value may differ, as a default does."""
    misses = {x for x, y in pairs if not _overlaps(x, y)}
    matches = {x for x, y in pairs if x == y or min(len(x), len(y)) >= _PART_MIN} - misses
    has_number = any(each.isdigit() and len(each) >= _PART_MIN for each in matches)
    return len(misses) <= 1 and (len(matches) >= MATCHES_MIN or has_number)


def always_derived(
    rows: list[_Row], originals: Collection[int], numbers: Iterable[int]
) -> Iterator[int]:
    """The columns for which `is_derived` may hold without any migration."""
    for number in numbers:
        for pairs in filter(None, (_pairs(rows, number, each) for each in originals)):
            if is_derived(pairs) or all(_overlaps(*each) for each in pairs):
                yield number


def _read(connection: Connection, columns: dict[int, str], source: str) -> list[_Row]:
    texts = (f'left(concat({x}) COLLATE "C", {_CHARACTERS_MAX})' for x in columns.values())
    query = f"SELECT ARRAY[{', '.join(texts)}]::text[] FROM {source} LIMIT {_ROWS_MAX}"
    return [dict(zip(columns, x, strict=True)) for x in query_rows(connection, list[str], query)]


def _columns(table: Table, numbers: Collection[int], alias: str = "o") -> dict[int, str]:
    fields = (x for x in table.layout.fields if x.type_oid not in UNSAMPLED_TYPES)
    return {x.number: f"{alias}.{identifier(x.name)}" for x in fields if x.number in numbers}


def first_rows(connection: Connection, table: Table, numbers: Collection[int]) -> list[_Row]:
    """A sample of some columns."""
    return _read(connection, _columns(table, numbers), f"{table.sql} o")


def _joins(
    connection: Connection, publication: Publication, table: Table
) -> Iterator[tuple[Table, str]]:
    """The tables with excluded columns that a foreign key, or the same key, joins to a table."""

    def key(of: Table) -> set[tuple[str, str, int]]:
        return {
            (of.schema, x.name, x.type_oid) for x in of.layout.fields if x.name in of.layout.key
        }

    others = [x for x in publication.outermost if publication.exclusions.has_columns(x.oid)]
    foreign = query_rows(connection, tuple[int, str], _JOINS.format(table.oid)) if others else []
    same = " AND ".join(f"c.{each} = o.{each}" for each in map(identifier, table.layout.key))
    for other in (each for each in others if each.oid != table.oid):
        yield from ((other, condition) for oid, condition in foreign if oid == other.oid)
        if same and key(table) == key(other):
            yield other, same


def has_fragments(
    connection: Connection, publication: Publication, table: Table, number: int, name: str
) -> bool:
    """Whether a column derives from an unpublished one, other than through a published one."""
    history = publication.exclusions.history
    is_added = history.of(table.oid).unsampled.get(number, True)  # a conversion reads only its row
    for other, join in [(table, ""), *(_joins(connection, publication, table) if is_added else ())]:
        entry, value = history.of(other.oid), f"c.{identifier(name)}"
        hidden = publication.exclusions.marks(other.oid) if join else entry.baselines
        keys = {x.number for x in other.layout.fields if x.name in other.layout.key}
        if not (originals := _columns(other, hidden.keys() & entry.unpublished.keys() - keys)):
            continue
        public = set(range(1, entry.width + 1)).difference(entry.unpublished, entry.unsampled)
        columns = {0: value} | _columns(other, {*originals, *public}, "o" if join else "c")
        source = f"{table.sql} c" + (f" JOIN {other.sql} o ON {join}" if join else "")
        rows = _read(connection, columns, f"{source} WHERE {value} IS NOT NULL")
        rows = [row for row in rows if all(row[0] != row.get(each) for each in public)]
        if any(is_derived(_pairs(rows, 0, each)) for each in originals):
            return True
    return False
