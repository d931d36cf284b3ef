"""Reads the definitions of tables and types. They are current, and a change may be older."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from streambus_connect._postgres.pgoutput import Column, Relation

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_connect._postgres.connection import Connection

_TYPE = """
    SELECT typname AS name, typtype AS kind, typnamespace::regnamespace AS schema,
        typbasetype AS base_oid, typtypmod AS modifier, typdelim AS delimiter,
        CASE WHEN typoutput = 'array_out'::regproc THEN typelem END AS element_oid,
        ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder) labels
    FROM pg_type t WHERE oid = {}
"""
_ATTRIBUTES = """
    SELECT attname AS name, atttypid AS type_oid, atttypmod AS modifier, attcollation AS collation,
        attgenerated AS generated, pg_get_expr(adbin, 0) AS default,
        coalesce(has_column_privilege(attrelid, attnum, 'SELECT'), false) AS is_readable
    FROM pg_attribute
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) AND attgenerated = ''
    WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_UNIQUE_INDEXES = """
    SELECT array_agg(attname ORDER BY n) AS columns, indisreplident AS is_identity
    FROM pg_index CROSS JOIN unnest(indkey) WITH ORDINALITY k(number, n)
    JOIN pg_attribute ON (attrelid, attnum) = (indrelid, number)
    WHERE indrelid = {} AND n <= indnkeyatts AND indisunique AND indisvalid AND indimmediate
        AND indpred IS NULL AND indexprs IS NULL
    GROUP BY indexrelid, indisprimary, indisreplident HAVING bool_and(attnotnull)
    ORDER BY indisprimary DESC, indisreplident DESC, indexrelid::regclass::text
"""


class Type(Struct):
    """A column's type, with domains replaced by their base types. ``schema`` is quoted."""

    name: str
    kind: str = "b"
    schema: str = "pg_catalog"
    modifier: int = -1
    delimiter: str = ","
    labels: tuple[str, ...] = ()
    base_oid: int = 0
    element_oid: int | None = None
    element: Type | None = None

    @property
    def scale(self) -> int | None:
        """The declared scale of a ``numeric``, which its modifier holds in 11 signed bits."""
        has_scale = self.name == "numeric" and self.modifier >= 0
        return ((self.modifier - 4) % 2048 ^ 1024) - 1024 if has_scale else None


class Attribute(Column):
    """A column with what only the catalog knows. ``generated`` is empty, ``s`` or ``v``."""

    collation: int
    generated: str
    default: str | None
    is_readable: bool


class _Index(Struct):
    columns: list[str]
    is_identity: bool


class Definition(NamedTuple):
    """A table's columns, and the names of those in its key. Both are empty for a dropped table."""

    columns: list[Attribute]
    key: list[str]

    def key_of(self, relation: Relation) -> list[str]:
        """The key at the time of a change, when columns may have had other names."""
        names = {each.name for each in self.columns}
        former = {
            now.name: then.name
            for now, then in zip(self.columns, relation.columns, strict=False)
            if then.name not in names and then.type_oid == now.type_oid
        }
        sent = {each.name for each in relation.columns}
        key = [each if each in sent else former.get(each, each) for each in self.key]
        identity = set(relation.identity or sent)
        is_valid = set(key) == identity if relation.is_primary else set(key) <= identity
        return key if key and is_valid else relation.identity


def read_definition(connection: Connection, oid: int) -> Definition:
    """The key is the best unique index, primary first, whose columns a delete contains.

    A deferrable index is no key: rows that briefly share it would overwrite each other in a sink.
    """
    indexes = connection.select(_Index, _UNIQUE_INDEXES, oid)
    identity = {name for each in indexes if each.is_identity for name in each.columns}
    keys = (each.columns for each in indexes if not identity or identity >= set(each.columns))
    return Definition(connection.select(Attribute, _ATTRIBUTES, oid), next(keys, []))


def read_types(connection: Connection, columns: Iterable[Column]) -> dict[str, Type]:
    """The type of each column, by name. A type that was dropped counts as text."""

    @cache
    def resolve(oid: int, modifier: int) -> Type:
        [found] = connection.select(Type, _TYPE, oid) or [Type("text")]
        if found.base_oid:
            return resolve(found.base_oid, found.modifier)
        found.modifier = connection.money_scale if found.name == "money" else modifier
        found.element = resolve(found.element_oid, modifier) if found.element_oid else None
        return found

    return {each.name: resolve(each.type_oid, each.modifier) for each in columns}
