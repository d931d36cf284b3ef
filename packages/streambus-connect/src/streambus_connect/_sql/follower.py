"""Applies ``follow_migrations`` within the `sql` sink's transactions: to tables, and to records."""

from __future__ import annotations

import time
from contextlib import contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, Any

import psycopg

from streambus_client import RecordColumns
from streambus_connect._plugin import Finding
from streambus_connect._rows.tables import WAIT, MigrationError, TableSink
from streambus_connect._sql.database import Database, Table, quoted
from streambus_connect._sql.migration import Migration, set_not_null, unconstrained, written_part

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._plugin import Positions
    from streambus_connect._sql.ownership import Owned, Ownership
    from streambus_connect._sql.plan import Plan

_REMEDIES = {
    "42501": "let the sink's user own the table and the offsets table, and create in their schemas",
    "55P03": "end the transaction that locks it",
    "57014": "raise timeout_ms",
    "2BP01": "drop or change the dependent object",
    "0A000": "drop or change the dependent object",
}
_SLOW_SCAN_S = 0.5


@contextmanager
def migration_errors(database: Database, topic: str) -> Iterator[None]:
    """Blame refused DDL on its table, so that other tables can continue."""
    try:
        yield
    except psycopg.Error as error:
        if database.closed or not error.sqlstate:
            raise
        # The details of other classes can quote a row.
        detail = error.sqlstate in _REMEDIES and error.diag.message_detail
        reason = "; ".join(filter(None, [error.diag.message_primary, detail or ""]))
        problem = f"the table of {topic} cannot follow its source: {' '.join(reason.split())}"
        remedy = _REMEDIES.get(error.sqlstate, "fix that in the destination; the sink tries again")
        raise MigrationError(topic, Finding(problem, remedy)) from error


def key_runs(owned: Owned, batches: list[RecordColumns]) -> list[list[RecordColumns]]:
    """Split records where their table has lost its key. Pure."""
    if owned.definition.key:
        if any(None in each.keys for each in batches):  # equal rows would overwrite each other
            problem = f"a record of {owned.topic} lacks the key that its table has"
            raise MigrationError(owned.topic, Finding(problem, WAIT))
        return [batches]
    pieces: list[RecordColumns] = []
    for batch in batches:
        stop = 0
        for _, keys in groupby(batch.keys, bool):
            start, stop = stop, stop + len(list(keys))
            columns: list[Any] = [each and each[start:stop] for each in batch[2:]]
            pieces.append(RecordColumns(batch.topic, batch.partition, *columns))
    return [list(run) for _, run in groupby(pieces, lambda each: bool(each.keys[0]))]


class Follower:
    """Follows the definitions that the runtime gives to a sink. It raises `MigrationError`."""

    def __init__(self, sink: TableSink) -> None:
        self._sink = sink
        self._constrain_at: dict[str, float] = {}

    def migrate(
        self, migration: Migration, topic: str, at: Positions, *, is_replaced: bool
    ) -> Finding | None:
        """Create, alter or drop a topic's table."""
        sink = self._sink
        definition = written_part(sink.settings, sink.definitions[topic])
        if definition.fate:
            return migration.retire(definition)
        if not migration.exists:
            if not is_replaced and any(each.fingerprint for each in at.values()):
                reset = f"{sink.context.command('reset')} --topic {topic}"
                problem = f"the table of {topic} is gone, and a new one would lack earlier rows"
                raise MigrationError(topic, Finding(problem, f"run `{reset} --to earliest`"))
            same = sink.source_tables[topic].name, definition.oid, "renamed"
            found = sink.definitions.items()
            former = [x for x, y in found if (sink.source_tables[x].name, y.oid, y.fate) == same]
            migration.create(definition, former)
        migration.follow(sink.definitions[topic], is_replaced=is_replaced)
        return None

    def owned(self, ownership: Ownership, table: Table, topic: str) -> Owned | None:
        """The entry by which to write a topic's records; None if no table follows it any more."""
        definition, owned = self._sink.definitions.get(topic), ownership.get(table.name)
        if definition is None:
            problem = f"no single postgres source has published a definition for {topic}"
            remedy = f"{WAIT}, or read the topic with a sink that lacks follow_migrations"
            raise MigrationError(topic, Finding(problem, remedy))
        owned = owned if owned and owned.topic == topic and table.columns else None
        wanted = written_part(self._sink.settings, definition)
        if not definition.fate and not (owned and owned.definition == wanted):
            problem = f"{table.name} does not have the definition of {topic}"
            raise MigrationError(topic, Finding(problem, "wait until the sink has migrated it"))
        return owned

    def admit(self, database: Database, plan: Plan, owned: Owned) -> None:
        """Make a table accept records that are older or newer than its definition."""
        table, definition = plan.table, self._sink.definitions[owned.topic]
        for name in plan.missing.keys() & definition.former:
            del plan.missing[name]
        known = {*definition.names, *definition.former}
        unknown = [x for x in plan.fields if x not in known and self._sink.settings.writes(x)]
        if unknown or (plan.missing and not definition.fate):
            problem = f"{table.name} has no definition for {quoted(unknown or plan.missing)}"
            raise MigrationError(owned.topic, Finding(problem, WAIT))
        for column in filter(None, map(table.columns.get, owned.definition.names)):
            if column.is_required and column.name not in plan.key and plan.has_null(column.name):
                with migration_errors(database, owned.topic):
                    database.lock_table(table.name)
                    name = quoted([column.name])
                    database.execute(f"ALTER TABLE {table.name} ALTER {name} DROP NOT NULL")
                plan.table = database.describe(table.name)

    def constrain(self, database: Database, table: Table, owned: Owned) -> None:
        """Add NOT NULL once the records have filled a column. Slow scans are repeated rarely."""
        if (started := time.monotonic()) >= self._constrain_at.get(owned.topic, 0):
            with migration_errors(database, owned.topic):
                set_not_null(database, table.name, unconstrained(table, owned))
            if (elapsed_s := time.monotonic() - started) > _SLOW_SCAN_S:
                self._constrain_at[owned.topic] = started + 20 * elapsed_s
