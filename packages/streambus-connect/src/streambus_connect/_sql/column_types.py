"""Finds or creates the destination's type for a source's column.

A definition comes from a topic, so none of its text is run as SQL unless it is quoted or checked.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from psycopg.sql import quote

from streambus_connect._sql.database import Database, quoted

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from streambus_connect._rows.definitions import ColumnType

_FIND = """
SELECT format_type(t.oid, $3) FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace
WHERE typname = $2 AND (nspname = $1 OR pg_type_is_visible(t.oid)) ORDER BY nspname <> $1
"""
_LABELS = """
SELECT array(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)
FROM pg_type t WHERE oid = to_regtype($1) AND typtype = 'e'
"""
_ENUM_OF = """
WITH RECURSIVE inner_type (oid) AS (
    SELECT to_regtype($1)::oid
    UNION SELECT greatest(typbasetype, typelem) FROM inner_type JOIN pg_type USING (oid))
SELECT oid::regtype::text FROM inner_type JOIN pg_type USING (oid) WHERE typtype = 'e'
"""
_QUOTED = re.compile(r"""(?<![Ee&])'[^']*'|"[^"]*\"""")


def is_one_expression(text: str) -> bool:
    """Whether SQL stays within the parentheses around it. Pure."""
    bare, depth = _QUOTED.sub(" ", text), 0
    for each in re.findall("[()]", bare):
        if (depth := depth + (1 if each == "(" else -1)) < 0:
            return False
    return not (depth or "\0" in text or re.search(r"""['"$;]|--|/\*""", bare))


def label_additions(stored: Sequence[str], wanted: Sequence[str]) -> Iterator[str]:
    """The clauses that add an enum's missing labels at their places. Pure."""
    place = ""
    for label in reversed(wanted):
        if label not in stored:
            yield f"ADD VALUE {quote(label)}{place}"
        place = f" BEFORE {quote(label)}"


def enum_of(database: Database, declared: str) -> str | None:
    """The enum within a type's domains and arrays, if there is one."""
    found: str | None = database.value(_ENUM_OF, declared)
    return found


def provide_enum(database: Database, name: str, labels: Sequence[str]) -> None:
    """Create or extend an enum. Its other labels stay, because other tables may use them."""
    if (stored := database.value(_LABELS, name)) is None:
        database.execute(f"CREATE TYPE {name} AS ENUM ({', '.join(map(quote, labels))})")
        return
    for clause in label_additions(stored, labels):
        database.execute(f"ALTER TYPE {name} {clause}")


def provide_type(database: Database, schema: str, kind: ColumnType) -> str | None:
    """A type as SQL; None if the destination lacks it. An enum is created in ``schema``."""
    if kind.labels is not None:
        provide_enum(database, quoted([schema, kind.name], "."), kind.labels)
    schema = kind.schema if kind.labels is None else schema
    found: str | None = database.value(_FIND, schema, kind.name, kind.modifier)
    return found and found + "[]" * kind.is_array
