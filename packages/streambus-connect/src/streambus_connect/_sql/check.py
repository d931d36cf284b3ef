"""Finds what would stop the `sql` sink, without changing the database."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._plugin import Finding
from streambus_connect._sql.database import Database, quoted
from streambus_connect._sql.plan import Plan
from streambus_connect._sql.settings import SqlSettings, table_name
from streambus_connect._sql.writer import Writer
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import RecordColumns
    from streambus_connect._rows.reader import RowReader

_SCHEMA = """SELECT has_schema_privilege(oid, $2) FROM pg_namespace
WHERE nspname = coalesce($1, current_schema)"""
_SEQUENCES = """SELECT string_agg(c.oid::regclass::text, ', ') FROM pg_attrdef a
JOIN pg_depend ON (classid, objid) = (a.tableoid, a.oid) JOIN pg_class c ON c.oid = refobjid
WHERE adrelid = $1::regclass
    AND CASE relkind WHEN 'S' THEN NOT has_sequence_privilege(c.oid, 'USAGE, UPDATE') END"""
_FOREIGN_KEYS = "SELECT conname FROM pg_constraint WHERE conrelid = $1::regclass AND contype = 'f'"
_IS_OWNER = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = $1::regclass"


def _user(database: Database) -> str:
    return quoted([database.value("SELECT current_user")])


def _access(database: Database, parts: tuple[str, ...], privileges: list[str]) -> Finding | None:
    """The first reason why the user cannot write a table, other than that it is missing."""
    name, schema, user = quoted(parts, "."), quoted(parts[:-1]), _user(database)
    if schema and not database.value(_SCHEMA, parts[0], "USAGE"):
        remedy = f"CREATE SCHEMA IF NOT EXISTS {schema}; GRANT USAGE ON SCHEMA {schema} TO {user};"
        return Finding(f"the schema {schema} is missing, or {user} may not use it", remedy)
    if not database.exists(name):
        return None
    query = "SELECT has_table_privilege($1::text, $2)"
    if lacks := ", ".join(each for each in privileges if not database.value(query, name, each)):
        return Finding(f"{user} lacks {lacks} on {name}", f"GRANT {lacks} ON {name} TO {user};")
    if database.value("SELECT row_security_active($1::text)", name):
        return Finding(f"{name} has row security", f"ALTER ROLE {user} BYPASSRLS;")
    return None


def check_names(settings: SqlSettings, tables: dict[str, tuple[str, ...]]) -> Iterator[Finding]:
    """Find topics that share a table only because their last parts are equal."""
    first: dict[tuple[str, ...], str] = {}
    for topic, table in sorted(tables.items()):
        other = first.setdefault(table, topic)
        if other != topic and "{" in settings.tables.get(topic, settings.table):
            remedy = 'set table = "{schema}.{table}", or list both in tables'
            yield Finding(f"{other} and {topic} write the same table", remedy, is_error=False)


def check_offsets(database: Database, settings: SqlSettings, create: str) -> Iterator[Finding]:
    """Test whether the sink can store its positions."""
    parts = table_name("offsets_table", settings.offsets_table)
    name, schema = quoted(parts, "."), parts[0] if parts[1:] else None
    if database.value("SHOW transaction_read_only") == "on":
        yield Finding("the database is read-only", "set url to the primary server")
    if settings.follow_migrations and (found := list(check_followed(database, parts))):
        yield from found
    elif finding := _access(database, parts, ["SELECT", "INSERT", "UPDATE"]):
        yield finding
    elif not database.exists(name) and not database.value(_SCHEMA, schema, "CREATE"):
        remedy = f"{create} GRANT SELECT, INSERT, UPDATE ON {name} TO {_user(database)};"
        yield Finding(f"the sink may not create {name}", remedy)


def check_followed(database: Database, parts: tuple[str, ...]) -> Iterator[Finding]:
    """Test whether the sink may create or alter a table, as ``follow_migrations`` requires."""
    name, user = quoted(parts, "."), _user(database)
    schema = parts[0] if parts[1:] else database.value("SELECT current_schema") or "public"
    may_create = database.value(_SCHEMA, schema, "CREATE")
    if may_create is None:
        if not database.value("SELECT has_database_privilege(current_database(), 'CREATE')"):
            remedy = f"CREATE SCHEMA {quoted([schema])} AUTHORIZATION {user};"
            yield Finding(f"{user} may not create the schema {schema}", remedy)
    elif not (may_create and database.value(_SCHEMA, schema, "USAGE")):
        remedy = f"GRANT USAGE, CREATE ON SCHEMA {quoted([schema])} TO {user};"
        yield Finding(f"{user} may not create tables in the schema {schema}", remedy)
    elif database.exists(name):
        if not database.value(_IS_OWNER, name):
            remedy = "log in as the owner, or unset follow_migrations"
            yield Finding(f"only its owner can alter {name}", remedy)
        if database.describe(name).has_triggers and (refusal := database.skip_triggers()):
            yield refusal


def check_table(
    database: Database,
    settings: SqlSettings,
    reader: RowReader,
    parts: tuple[str, ...],
    samples: list[RecordColumns],
) -> Iterator[Finding]:
    """Test a topic's table. Raises `InvalidRecordError` if a sample does not fit."""
    if settings.follow_migrations:
        yield from check_followed(database, parts)
        return
    more = [] if settings.mode == "insert" else ["SELECT", "UPDATE", *["DELETE"] * settings.deletes]
    if finding := _access(database, parts, ["INSERT", *more]):
        yield finding
        return
    table = database.describe(quoted(parts, "."))
    try:
        plan = Plan(settings, reader, table, samples)
    except InvalidRecordError:
        yield from Plan(settings, reader, table, []).obstacles()
        raise
    yield from plan.obstacles()
    if not table.columns:
        return
    yield from _risks(database, settings, plan)
    if settings.mode == "cdc":
        partitions = {each.partition for each in samples}
        yield from _key_risks(plan, reader.first_key(samples), len(partitions))
    plan.convert()
    rows = [each.row for each in plan.changes if each.row is not None]
    list(Writer(database, table, plan.key).checked(rows))
    for name, column in table.columns.items():
        if rows and column.is_required and name not in plan.fields:
            raise InvalidRecordError(f"it lacks {name}, which is NOT NULL and has no default")


def _risks(database: Database, settings: SqlSettings, plan: Plan) -> Iterator[Finding]:
    name, user = plan.table.name, _user(database)
    if settings.add_columns and not database.value(_IS_OWNER, name):
        # `OWNER TO` is no remedy: it takes the privileges away from the present owner.
        yield Finding(
            f"only its owner can alter {name}", "log in as the owner, or unset add_columns"
        )
    if sequences := database.value(_SEQUENCES, name):
        remedy = f"GRANT USAGE ON SEQUENCE {sequences} TO {user};"
        yield Finding(f"{user} cannot compute the defaults of {name}", remedy, is_error=False)
    if settings.fires_triggers:
        if database.value(_FOREIGN_KEYS, name):
            problem = f"a row of {name} is invalid if it arrives before the row that it references"
            yield Finding(problem, "to skip foreign keys, set triggers = false", is_error=False)
    elif plan.table.has_triggers:
        if refusal := database.skip_triggers():
            yield refusal
        elif settings.triggers is None:
            problem = f"the triggers and foreign keys of {name} are skipped"
            yield Finding(problem, "set triggers = false to confirm, or true", is_error=False)


def _key_risks(plan: Plan, record_key: object, partition_count: int) -> Iterator[Finding]:
    """The ways in which changes that were valid in the source may not apply."""
    name, key = plan.table.name, set(plan.key)
    if isinstance(record_key, dict) and (extra := quoted(sorted(key - record_key.keys()))):
        problem = f"the record key lacks {extra}, so changes may miss their rows in {name}"
        remedy = f"set key = {list(record_key)}, or give the source table REPLICA IDENTITY FULL"
        yield Finding(problem, remedy, is_error=False)
    if plan.wider_key:
        yield plan.wider_key_finding()
    others = [each for each in plan.table.indexes if not key <= set(each.columns)]
    if partition_count > 1 and any(each.is_immediate for each in others):
        problem = f"a row of {name} is invalid if it takes a unique value before another frees it"
        remedy = "make the other unique constraints DEFERRABLE, or use a topic with one partition"
        yield Finding(problem, remedy, is_error=False)
