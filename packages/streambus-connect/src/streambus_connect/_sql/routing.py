"""Selects the table of a topic whose name could mean several, and remembers the choice.

Rules:
    1. A new topic prefers the source's spelling and schema, if such a table exists.
    2. The choice commits with the topic's positions, and holds for that value of ``table``.
    3. Releases up to 0.9.0 stored no choice. Their topic continues in the table that has rows, and
       waits for an operator if the rows do not tell.

A choice is a row of the offsets table, so it needs no new column or grant. No connector can have
the name in its ``connector``, so earlier releases ignore it.
"""
# ruff: noqa: S608 - names are quoted

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from psycopg.errors import InsufficientPrivilege

from streambus_connect._plugin import Finding
from streambus_connect._rows.tables import TableId, topic_suffix
from streambus_connect._sql.database import Database, quoted
from streambus_connect._sql.ownership import Ownership
from streambus_connect._sql.settings import SqlSettings, table_name
from streambus_connect.errors import ConfigError, FatalError, InvalidRecordError

if TYPE_CHECKING:
    from streambus_client import RecordColumns
    from streambus_connect._rows.reader import RowReader

_Name = tuple[str, ...]
_VERSION = 1
_HAS_SLOT = "SELECT 1 FROM pg_replication_slots WHERE database = current_database()"
_IS_PUBLISHED = "SELECT 1 FROM pg_publication_tables WHERE (schemaname, tablename) = ($1, $2)"
# A search path that leads to another schema than public is the user's choice.
_IS_ALTERNATIVE = """
SELECT to_regclass($2) IS NULL OR to_regclass($2) = to_regclass('public.' || $2)
FROM pg_namespace WHERE nspname = $1 AND has_schema_privilege(oid, 'USAGE')
"""
_DESCRIBE = """
SELECT c.oid, nspname, has_any_column_privilege(c.oid, 'INSERT')
    AND has_any_column_privilege(c.oid, 'SELECT') AND NOT row_security_active(c.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass($1)
"""
_STORE = """
WITH moved AS (
    UPDATE {0} SET topic = $2, fingerprint = to_regclass($3)::oid::int8 WHERE connector = $1
    RETURNING 1
) INSERT INTO {0} SELECT $1, $2, -2, 0, to_regclass($3)::oid::int8, {1}
WHERE NOT EXISTS (TABLE moved) ON CONFLICT DO NOTHING
"""


class Route(NamedTuple):
    """A topic's table.

    Attributes:
        parts: The table's name, with its schema unless the search path supplies that.
        is_new: Whether it is a choice that has yet to be stored.
        doubt: Why an operator must choose. The table is then only one of the candidates.
    """

    parts: _Name
    is_new: bool = False
    doubt: Finding | None = None


class _Candidate(NamedTuple):
    parts: _Name
    oid: int
    schema: str
    is_writable: bool


def source_table(reader: RowReader, batches: list[RecordColumns]) -> TableId | None:
    """The table that the first envelope names, with empty names if it names none."""
    with suppress(InvalidRecordError):
        match reader.first_value(batches):
            case {"source": {"schema": str(schema), "table": str(table)}}:
                return TableId("", schema, table)
            case {"op": _}:
                return TableId("", "", "")
    return None


def _names(settings: SqlSettings, topic: str, source: TableId) -> list[_Name]:
    """The names that the settings allow, best first. A missing table gets the last. Pure."""
    name = f"{source.schema}.{source.table}"
    suffixes = tuple(f".{topic_suffix(name, has_checksum=each)}" for each in (False, True))
    if not topic.endswith(suffixes):
        return [settings.table_of(topic)]
    names = [table_name("table", settings.table, topic, source[1:])]
    if settings.table == "{table}" and source.schema != "public":
        names.insert(0, source[1:])
    with suppress(ConfigError):  # a checksum can make the name too long
        if (plain := settings.table_of(topic)) not in names:
            names.insert(0, plain)
    return names


class Router:
    """Finds and stores the table of one topic, within the caller's transaction."""

    def __init__(self, database: Database, settings: SqlSettings, sink: str, topic: str) -> None:
        self._database, self._settings, self._sink, self._topic = database, settings, sink, topic
        self._offsets = quoted(table_name("offsets_table", settings.offsets_table), ".")
        self._key = f"{sink}/{topic}/{settings.table}"

    def find(self, source: TableId | None) -> Route:
        """Apply the rules. Call it before the transaction gives the topic its first position."""
        settings, topic = self._settings, self._topic
        if settings.mode != "cdc" or topic in settings.tables:
            return Route(settings.table_of(topic))
        # A tombstone or a reset names no table, but must lead to the same one as an envelope.
        implied = TableId("", *f"public.{topic}".split(".")[-2:])
        names = _names(settings, topic, source) if source else []
        if source and source[1:] == implied[1:] and len(names) == 1:
            return Route(names[0])
        stored, oid, offset, followed = self._read()
        if not source:
            return Route(stored) if stored else self.find(implied)
        if len(names) == 1:  # a renamed topic, whose name may imply another table
            return Route(names[0], "." in topic and stored != names[0])
        if stored and self._database.exists(quoted(stored, ".")):
            return Route(stored)
        found = self._existing(names)
        if stored and offset:  # only the table itself, under another name, can take its place
            return next((Route(x.parts, True) for x in found if x.oid == oid), Route(stored))
        # In a database with a slot, the table in the source's schema may be the source itself.
        risky = source[1:] if names[-1] != source[1:] and self._database.value(_HAS_SLOT) else ()
        best = next((each.parts for each in found if each.parts != risky), names[-1])
        if known := [each.parts for each in found if quoted(each.parts, ".") == followed]:
            return Route(known[0], True)
        if offset is None or stored:
            return Route(best, True)
        return self._continue([each for each in found if each.is_writable], best, risky)

    def store(self, route: Route) -> None:
        """Remember a new choice once its table exists. The topic's positions must be locked."""
        if route.is_new and self._database.exists(name := quoted(route.parts, ".")):
            values = self._key, json.dumps(route.parts), name
            self._database.execute(_STORE.format(self._offsets, _VERSION), values)

    def _read(self) -> tuple[_Name, int, int | None, str | None]:
        """The stored table, its OID, the highest position, and the table that follows the topic."""
        database, offsets = self._database, self._offsets
        with suppress(InsufficientPrivilege), database.transaction():  # `check` prints the grants
            if database.exists(offsets):
                query = f"SELECT topic, fingerprint, version FROM {offsets} WHERE connector = $1"
                row = database.execute(query, [self._key]).fetchone()
                name, oid, version = row or ("[]", 0, _VERSION)
                if version != _VERSION:
                    problem = f"a newer release has written {offsets}"
                    raise FatalError(problem, remedy="upgrade streambus-connect")
                query = (
                    f"SELECT max(next_offset) FROM {offsets} WHERE (connector, topic) = ($1, $2)"
                )
                offset = database.value(query, self._sink, self._topic)
                followed = None if row else Ownership(database, offsets).name_of(self._topic)
                return tuple(json.loads(name)), oid, offset, followed
        return (), 0, None, None

    def _existing(self, names: list[_Name]) -> list[_Candidate]:
        database, last = self._database, names[-1]
        return [
            _Candidate(each, *row)
            for each in names
            if len(each) == len(last) or database.value(_IS_ALTERNATIVE, each[0], quoted(last))
            for row in database.execute(_DESCRIBE, [quoted(each, ".")])
        ]

    def _continue(self, found: list[_Candidate], best: _Name, risky: _Name) -> Route:
        """Apply rule 3. The rows of a possible source, or of another topic, prove nothing."""
        value, topic = self._database.value, self._topic
        filled = [x for x in found if value(f"SELECT 1 FROM {quoted(x.parts, '.')} LIMIT 1")]
        safe = [x for x in found if not (x.parts == risky and value(_IS_PUBLISHED, *risky))]
        own = [x for x in safe if x in filled and not (safe[1:] and self._has_other_topic(x))]
        if len(own) == 1:
            return Route(own[0].parts, True)
        if not filled:
            return Route(safe[0].parts if len(safe) == 1 else best, True)
        names = [quoted([each.schema, each.parts[-1]], ".") for each in found]
        problem = f"the table of {topic} is not stored, and may be {' or '.join(names)}"
        entries = (f'`"{topic}" = {json.dumps(each, ensure_ascii=False)}`' for each in names)
        remedy = f"name the table that has its rows in tables, as in {' or '.join(entries)}"
        return Route(best, doubt=Finding(problem, remedy))

    def _has_other_topic(self, table: _Candidate) -> bool:
        """Whether a sink has written a topic that is named after this very table."""
        suffix = f".{topic_suffix(f'{table.schema}.{table.parts[-1]}')}"
        query = f"SELECT 1 FROM {self._offsets} WHERE right(topic, length($1)) = $1"
        return not self._topic.endswith(suffix) and bool(self._database.value(query, suffix))
