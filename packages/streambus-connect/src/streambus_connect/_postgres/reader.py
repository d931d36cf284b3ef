"""Merges the change stream and snapshots into batches, and advances the position.

While tables await a snapshot, each round has three steps:

1. Take a snapshot. The stream pauses, so that it cannot pass the snapshot's LSN. Open transactions
   would prolong that pause, so the stream first continues until they have ended.
2. Stream up to that LSN.
3. Copy rows while the stream pauses.

A copied row is thus neither older than a change before it, nor newer than a change after it.
"""

from __future__ import annotations

import math
import time
from contextlib import closing
from typing import TYPE_CHECKING

from streambus_connect._plugin import Context, Limits, Snapshot, SourceRecord
from streambus_connect._postgres.catalog import read_definition, read_types
from streambus_connect._postgres.pgoutput import (
    Begin,
    Change,
    Commit,
    Keepalive,
    Origin,
    Relation,
    Truncate,
)
from streambus_connect._postgres.records import (
    Batch,
    OutboxFormat,
    TableFormat,
    transaction_members,
)
from streambus_connect._postgres.slot import await_writers
from streambus_connect._postgres.snapshot import Round
from streambus_connect._rows.offsets import OFFSETS_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from streambus_connect._postgres.connection import Connection
    from streambus_connect._postgres.position import Position
    from streambus_connect._postgres.publication import Publication
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.stream import Stream
    from streambus_connect._postgres.tables import Table

RECONCILE_S = 5.0
"""How often the catalog is read for tables that were added or have left the publication."""


class Reader:
    """Reads after a position, which always describes the records returned so far."""

    def __init__(
        self,
        settings: PostgresSettings,
        context: Context,
        connection: Connection,
        publication: Publication,
        stream: Stream,
        position: Position,
    ) -> None:
        self._settings, self._context, self._connection = settings, context, connection
        self._publication, self._stream, self._position = publication, stream, position
        self._formats: dict[int, TableFormat | OutboxFormat | None] = {}
        self._keyless: set[int] = set()
        self._batch = Batch()
        self._pause_lsn = math.inf
        self._reconcile_at = self._deadline = -math.inf
        self._steps = self._run()

    def close(self) -> None:
        """Release the snapshot, if there is one."""
        self._steps.close()

    def read(self, limits: Limits) -> list[SourceRecord]:
        """Return the next records."""
        if time.monotonic() >= self._reconcile_at:
            self._reconcile()
        self._deadline = time.monotonic() + limits.wait_s
        self._batch.start(limits, time.time_ns() // 1000)
        for _ in self._steps:
            if self._batch.is_full or time.monotonic() >= self._deadline:
                break
        return self._batch.records

    def _reconcile(self) -> None:
        added = self._publication.reconcile(self._position)
        if self._settings.snapshot:
            self._position.pending += added
        elif added:
            self._context.warn(f"added without their earlier rows: {', '.join(added)}")
        self._reconcile_at = time.monotonic() + RECONCILE_S

    def _pending(self) -> list[Table]:
        selected = self._publication.tables
        return [selected[each] for each in self._position.pending if each in selected]

    def _run(self) -> Generator[None]:
        position, changes = self._position, self._follow()
        while True:
            self._pause_lsn = math.inf
            if not (tables := self._pending()):
                self._context.snapshot = None
                yield next(changes)
                continue
            if self._context.snapshot is None:
                rows = position.cursor.rows if position.cursor else 0
                self._context.snapshot = Snapshot(tables[0].name, rows, None, len(tables))
            for _ in await_writers(self._connection, self._context):
                yield next(changes)
            tables = self._pending()
            with closing(Round(self._settings, self._context, position)) as snapshot:
                yield from snapshot.take()
                self._pause_lsn = snapshot.lsn
                self._stream.confirm(0)  # requests a keepalive
                while position.lsn < snapshot.lsn:
                    yield next(changes)
                yield from snapshot.copy(tables, self._batch)

    def _follow(self) -> Iterator[None]:
        """Add changes to the batch. Yields often, when it is full, and at ``_pause_lsn``."""
        position, batch, formats = self._position, self._batch, self._formats
        commit, xid, count, stamp, previous_lsn = (0, 0), 0, 0, b"", position.lsn
        while True:
            for message in self._stream.receive(max(self._deadline - time.monotonic(), 0)):
                if type(message) is Change:
                    count += 1
                    if count <= position.changes:
                        continue
                    position.changes, position.last_commit = count, commit
                    form = formats[message.oid]
                    # Without a key, a row's snapshot record would be a duplicate of its insert.
                    if form and not (
                        message.oid in self._keyless and form.name in position.pending
                    ):
                        form.add(batch, message, stamp)
                        if batch.is_full:
                            yield
                elif isinstance(message, (Begin, Commit, Keepalive)):
                    if type(message) is Begin:
                        commit, xid, count = (message.lsn, message.time_us), message.xid, 0
                        stamp = transaction_members(message.time_us, xid, previous_lsn)
                    elif type(message) is Commit:
                        previous_lsn, stamp = message.lsn, b""
                    elif stamp:  # a keepalive inside a transaction
                        continue
                    if message.lsn > position.lsn:
                        position.lsn, position.changes = message.lsn, 0
                    if position.lsn >= self._pause_lsn:
                        yield
                elif type(message) is Origin:
                    stamp = transaction_members(commit[1], xid, previous_lsn, message)
                elif type(message) is Relation:
                    formats[message.oid] = self._format(message)
                elif type(message) is Truncate:
                    for member in position.tables.values():
                        if member.oid in message.oids and member.missed != "truncate":
                            member.missed, self._reconcile_at = "truncate", -math.inf
            yield

    def _format(self, relation: Relation) -> TableFormat | OutboxFormat | None:
        """A table that was renamed to a name outside the settings keeps its former name."""
        settings, context, connection = self._settings, self._context, self._connection
        name, known = f"{relation.schema}.{relation.table}", self._position.tables
        holds_offsets = OFFSETS_COLUMNS.issubset(each.name for each in relation.columns)
        if not settings.captures(name, holds_offsets=holds_offsets):
            if not (name := next((x for x in known if known[x].oid == relation.oid), "")):
                return None
            relation.schema, relation.table = name.split(".", 1)
        elif relation.oid not in self._publication.oids:
            self._reconcile()
        for other, member in known.items():
            if member.oid == relation.oid and other != name and other not in self._position.pending:
                member.missed = member.missed or "rename"
        types = read_types(connection, relation.columns)
        if settings.is_outbox(name):
            return OutboxFormat(settings, context, name, types)
        definition = read_definition(connection, relation.oid)
        form = TableFormat(settings, context, connection.database, relation, definition, types)
        (self._keyless.discard if form.key else self._keyless.add)(relation.oid)
        return form
