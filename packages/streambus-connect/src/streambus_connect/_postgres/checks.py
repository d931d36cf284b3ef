"""Tests the server's settings, the role and the column patterns, without changing anything."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_connect._plugin import Finding
from streambus_connect._postgres.catalog import read_definition
from streambus_connect._postgres.settings import PostgresSettings, Release, is_name, matches

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._postgres.connection import Connection
    from streambus_connect._postgres.publication import Publication

_SERVER = """
    SELECT pg_is_in_recovery(), current_setting('wal_level'), quote_ident(rolname),
        rolsuper OR rolreplication OR pg_has_role(to_regrole('rds_replication'), 'USAGE')
    FROM pg_roles WHERE rolname = current_user
"""
_SLOTS = """
    SELECT count(*) FILTER (WHERE NOT temporary), current_setting('max_replication_slots'),
        current_setting('max_slot_wal_keep_size') FROM pg_replication_slots
"""
_RESTART = "-- then restart PostgreSQL"


def server_findings(connection: Connection) -> Iterator[Finding]:
    """What prevents logical replication, or makes it a risk for the application."""
    is_standby, level, role, may_replicate = connection.execute(_SERVER)
    if connection.version < 14:
        yield Finding(f"PostgreSQL {connection.version} is too old", "upgrade to 14 or later")
    if is_standby == "t":
        yield Finding("the server is a standby", "set url to the primary")
    if level != "logical":
        yield Finding(f"wal_level is {level}", f"ALTER SYSTEM SET wal_level = logical; {_RESTART}")
    if may_replicate != "t":
        yield Finding(f"{role} may not replicate", f"ALTER ROLE {role} REPLICATION;")
    if not connection.sees_locks:
        problem = f"{role} may not read pg_locks, so a snapshot can block a migration"
        grants = "SELECT ON pg_locks", "EXECUTE ON FUNCTION pg_lock_status()"
        remedy = " ".join(f"GRANT {each} TO {role};" for each in grants)
        yield Finding(problem, remedy, is_error=False)


def slot_findings(connection: Connection, needed: int) -> Iterator[Finding]:
    """Whether the server has room for more slots, and whether a slow reader can harm it."""
    used, limit, keep_size = connection.execute(_SLOTS)
    if (total := int(used) + needed) > int(limit):
        remedy = f"ALTER SYSTEM SET max_replication_slots = {total + 2}; {_RESTART}"
        yield Finding(f"the source needs {needed} free replication slots", remedy)
    if keep_size == "-1":
        remedy = "ALTER SYSTEM SET max_slot_wal_keep_size = '50GB'; SELECT pg_reload_conf();"
        yield Finding("WAL can fill the disk while the source is stopped", remedy, is_error=False)
    if "*" in connection.execute("SHOW synchronous_standby_names")[0]:
        problem = "the source counts as a synchronous standby, so commits can wait for it"
        remedy = "replace * in synchronous_standby_names with the standbys' names"
        yield Finding(problem, remedy, is_error=False)


def choice_findings(settings: PostgresSettings, defaults: Release) -> Iterator[Finding]:
    """Say which defaults apply to a source that hides data, and ask for a choice."""
    choices = settings.choices(defaults)
    if settings.exclude_columns and settings.withhold_new_columns is None:
        result = "waits for a decision" if choices.withhold_new_columns else "is published"
        problem = f"withhold_new_columns is unset, so a new column beside an excluded one {result}"
        remedy = "set withhold_new_columns = true to review such columns, or false to publish them"
        yield Finding(problem, remedy, is_error=False)
    if choices.guess_copies:
        cause = "" if settings.guess_copies else ", because 0.9.0 has run this source"
        problem = (
            f"the deprecated guess_copies is on{cause}; it queries excluded data, and can withhold"
            " ordinary columns"
        )
        remedy = "set guess_copies = false; what is withheld now stays withheld"
        yield Finding(problem, remedy, is_error=False)
    elif settings.guess_copies is None:
        problem = "guess_copies is off, so a copy of excluded data under another name is published"
        remedy = "exclude such copies by name, and confirm this with guess_copies = false"
        yield Finding(problem, remedy, is_error=False)


def time_findings(
    settings: PostgresSettings, publication: Publication, *, has_run: bool
) -> Iterator[Finding]:
    """Recommend plain dates and times, if a table has any and the settings state no encoding."""
    if settings.times is None and (found := publication.local_times()):
        problem = (
            f"times is unset, so dates and times without a zone, such as {min(found)}."
            f"{min(found[min(found)])}, end in Z, which other programs refuse or read as null"
        )
        remedy = 'set times = "iso", or "isostring" to keep the Z'
        if has_run:
            remedy += '; "iso" copies the tables with such columns again'
        yield Finding(problem, remedy, is_error=False)


def column_findings(
    connection: Connection, settings: PostgresSettings, publication: Publication
) -> Iterator[Finding]:
    """Exclusions that do not hide what their author expects."""
    if settings.columns == ("*",) and not settings.exclude_columns:
        return
    lineage = publication.exclusions.lineage
    names = list(lineage.aliases.values())  # these exclusions have followed a rename
    for table in publication.tables.values():
        columns, key = read_definition(connection, table.oid)
        names += [f"{table.name}.{each.name}" for each in columns]
        for name in (f"{table.name}.{each}" for each in key):
            if not settings.includes(name):
                yield Finding(f"{name} remains in record keys", "include it", is_error=False)
    for pattern in settings.exclude_columns:
        if not any(matches(each, pattern) for each in names):
            remedy = "correct exclude_columns; it is case-sensitive"
            yield Finding(f"no column matches {pattern}", remedy, is_error=is_name(pattern))
