"""Copies tables in key order, as of the consistent point of a temporary slot.

A round ends as soon as another session waits for it, and the next one continues at the last key.
A table without a key cannot continue, so it is read into a file before any row is published.
"""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace
from xxhash import xxh64_hexdigest

from streambus_connect._plugin import Context, Snapshot
from streambus_connect._postgres.catalog import (
    Type,
    has_partition,
    read_definition,
    read_filter,
    read_layouts,
    read_types,
)
from streambus_connect._postgres.connection import Connection, Watchdog, identifier, quote
from streambus_connect._postgres.overlay import OutdatedError, Overlay
from streambus_connect._postgres.pgoutput import Change, Relation, copied_row
from streambus_connect._postgres.position import Cursor, Position
from streambus_connect._postgres.records import (
    Batch,
    OutboxFormat,
    TableFormat,
    outbox_columns,
    transaction_members,
)
from streambus_connect._postgres.slot import create_slot
from streambus_connect._postgres.spool import spooled
from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_connect._postgres.members import Members
    from streambus_connect._postgres.publication import Publication
    from streambus_connect._postgres.settings import PostgresSettings
    from streambus_connect._postgres.tables import Table

ROUND_S = 300.0
"""How long a snapshot may hold back vacuum, except for a keyless table."""
POSTPONED_S_MAX = 300.0
"""How long other sessions may keep a copy from any progress before it counts as failed."""
FROZEN_S_MAX = 10
"""How long the server keeps the lock of a resumable copy that the source has stopped reading."""
LARGE_ROWS = 50_000
"""The copy of a larger table lets those of smaller ones pass."""
_ROWS = "SELECT oid, greatest(reltuples, 0)::int8 AS rows FROM pg_class WHERE oid = ANY ({}::oid[])"
_WAITING = "SELECT pg_current_wal_flush_lsn() - '0/0', cardinality(pg_blocking_pids({}))"
_STORAGE = """
    SELECT {1}::regclass = {0}::oid AND array_agg(oid) @> {2}::oid[]
        AND bool_and(relfilenode = coalesce(pg_relation_filenode(oid), 0)),
        sum(reltuples::int8) FILTER (WHERE relkind = 'r' AND reltuples >= 0)
    FROM pg_class WHERE oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_tree({0})) || {0}::oid)
"""
_INSERTION = {"(xid)": Type("int8"), "(table)": Type("oid"), "(row)": Type("tid")}
"""Orders the events of an outbox whose IDs are random."""
_WITH_INSERTION = '(SELECT *, xmin::text::int8 "(xid)", tableoid "(table)", ctid "(row)" FROM {}) t'


def _copy_statement(
    table: Table, types: dict[str, Type], key: list[str], cursor: Cursor, condition: str
) -> str:
    """The comparison must order keys as their index does.

    The search path finds an extension's operators, and a cast those for a domain over an enum.
    """
    casts = {x: f"::{types[x].schema}.{identifier(types[x].name)}" for x in key}
    order = ", ".join(identifier(x) + (casts[x] if types[x].kind == "e" else "") for x in key)
    schemas = (types[each].schema for each in key if types[each].kind == "b")
    rows = _WITH_INSERTION.format(table.sql) if key == list(_INSERTION) else table.sql
    query = f"SELECT {', '.join(map(identifier, types))} FROM {rows}"  # noqa: S608 - quoted
    query += f" WHERE ({condition})"
    if cursor.key:
        texts = (each.decode(errors="surrogateescape").replace("'", "''") for each in cursor.key)
        last = ", ".join(f"'{text}'{casts[x]}" for x, text in zip(key, texts, strict=True))
        query += f" AND ({order}) > ({last})"
    if key:
        query += f" ORDER BY {order}"
    return f"SET search_path = {', '.join(['pg_catalog', *schemas])}; COPY ({query}) TO STDOUT"


def overtaking(connection: Connection, position: Position, tables: list[Table]) -> set[str]:
    """The small tables for which a long copy is suspended, because their sinks may be waiting."""
    cursor = position.cursor
    if position.suspended or not (cursor and cursor.key and cursor.rows >= LARGE_ROWS):
        return set()
    parts = {x.name: x.partitions or [x] for x in tables if x.name != cursor.table}
    oids = [part.oid for each in parts.values() for part in each]
    rows = {int(x["oid"]): x["rows"] for x in connection.select(dict, _ROWS, oids)} if oids else {}
    return {x for x in parts if sum(rows.get(each.oid, 0) for each in parts[x]) < LARGE_ROWS}


class Round:
    """One database snapshot, from which pending tables are copied until its time is up.

    Attributes:
        lsn: The snapshot contains the transactions that committed before this LSN; 0 until known.
        streamed: The OID and ID of the outbox events that the stream has too, and the copy omits.
        deadline: When the round ends, if its table's copy can continue later.
    """

    def __init__(
        self,
        settings: PostgresSettings,
        context: Context,
        position: Position,
        publication: Publication,
        catalog: Connection,
        postponed: dict[str, float],
    ) -> None:
        self._postponed = postponed  # since when each table has needed newer snapshots in vain
        self._watchdog: Watchdog | None = None
        self._overlays: dict[int, Overlay] = {}  # by the OID of the table that is being copied
        self._changed: set[int] = set()  # the tables with changes that no overlay has
        self._catalog = catalog  # unlike the snapshot, it shows the present
        self._settings, self._context, self._position = settings, context, position
        self._connection = Connection(settings, replication=True)
        self._exclusions, self._members = publication.exclusions, dict(position.tables)
        self._topic, self._can_replace = publication.topic, False
        self.lsn, self.deadline = 0, 0.0
        self.streamed: set[tuple[int, str | None]] = set()

    def close(self) -> None:
        """Release the snapshot."""
        (self._watchdog or self._connection).close()

    @property
    def has_given_way(self) -> bool:
        """Whether the snapshot was released for another session, or by the server."""
        return bool(self._watchdog and self._watchdog.has_fired)

    @property
    def has_room(self) -> bool:
        """Whether the stream may pass more changes to ``on_change``."""
        return not any(each.is_full for each in self._overlays.values())

    def take(self) -> Iterator[int]:
        """Take the snapshot. While that waits, yield LSNs that will precede it."""
        slot = f"streambus_snapshot_{secrets.token_hex(8)} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT"
        for lsn in create_slot(self._connection, self._context, slot):
            self.lsn = lsn
            if not lsn:
                end_lsn, awaited = self._catalog.execute(_WAITING.format(self._connection.pid))
                yield int(end_lsn) if int(awaited) else 0
        self._stamp = transaction_members(time.time_ns() // 1000, None, self.lsn)
        self._stamp_lsn = self.lsn
        self._connection.silence_s_max = 600
        # A sort would read the rest of the table in each round. The last two timeouts release the
        # locks and the slot of a frozen client.
        self._connection.execute(
            "SET enable_sort = off; SET lock_timeout = '1s'; SET tcp_user_timeout = '5min';"
            " SET idle_in_transaction_session_timeout = '10min'; SAVEPOINT unlocked"
        )
        self._watchdog = Watchdog(self._connection, self._catalog)

    def on_change(self, form: TableFormat | None, change: Change, stamp: bytes) -> None:
        """Note a change after the snapshot. One that the stream omits has no format."""
        overlay, cursor = self._overlays.get(change.oid), self._position.cursor
        if overlay and cursor and form and (form.name, form.key) == (cursor.table, overlay.key):
            overlay.add(form, change, stamp)
        else:
            self._changed.add(change.oid)

    def on_truncate(self, oids: tuple[int, ...]) -> None:
        """Note a TRUNCATE after the snapshot. A new copy cannot repeat the rows before it."""
        self._changed.update(oids)
        if self._position.cursor and self._overlays.keys() & oids:
            self._position.cursor.rows = 0

    def on_streamed(self, lsn: int) -> None:
        """Make sinks order the next rows after the changes that were applied to them."""
        if any(each.key and each.size_bytes for each in self._overlays.values()):
            self._stamp = transaction_members(time.time_ns() // 1000, None, lsn)
            self._stamp_lsn = lsn

    def can_lock(self, table: Table, members: Members) -> bool:
        """Whether a table's copy could begin now. Otherwise it counts as failed."""
        try:
            self._lock(table)
        except (OutageError, OutdatedError) as error:
            self._on_error(table, error, members)
            return False
        finally:
            self._unlock()
        return True

    def copy(self, tables: list[Table], batch: Batch, members: Members) -> Iterator[bool]:
        """Add rows to the batch. Yields often, and whenever it is full, with an exact position.

        Yields:
            Whether the step has failed, as it does after a second's wait for a locked table.
        """
        position, self.deadline = self._position, time.monotonic() + ROUND_S
        self._can_replace = members.can_replace
        for table in tables:
            if self._is_outdated(table):
                continue
            try:
                for can_resume in self._copy_one(table, batch):
                    if can_resume:
                        self._on_progress(table, members)
                    yield False
                    if self._must_end(table) or (can_resume and time.monotonic() > self.deadline):
                        return
            except (OutageError, OutdatedError) as error:
                self._on_error(table, error, members)
            else:
                self._on_progress(table, members)
                position.pending.remove(table.name)
                batch.ended.add(table.name)
                position.cursor, position.suspended = position.suspended, None
            self._overlays.clear()
            if not self._unlock() or time.monotonic() > self.deadline:
                return
            if table.name in members.failures:
                yield True

    def _must_end(self, table: Table) -> bool:
        is_keyed = any(each.key for each in self._overlays.values())
        if is_keyed and (self.has_given_way or not self.has_room):
            raise OutdatedError("other sessions keep locking or changing it")
        return self._is_outdated(table)

    def _on_progress(self, table: Table, members: Members) -> None:
        members.failures.pop(table.name, None)
        self._postponed.pop(table.name, None)

    def _on_error(self, table: Table, error: Exception, members: Members) -> None:
        """A series of migrations is no failure, unless it goes on and on."""
        is_released = self.has_given_way or self._connection.is_closed  # see FROZEN_S_MAX
        if is_released or isinstance(error, OutdatedError):
            since = self._postponed.setdefault(table.name, time.monotonic())
            if time.monotonic() >= since + POSTPONED_S_MAX:
                cause = "other sessions keep waiting for it" if self.has_given_way else str(error)
                members.on_copy_failed(table, cause)
        elif self._connection.is_idle:
            members.on_copy_failed(table, str(error))
        else:  # the failure concerns more than this table
            raise error

    def _unlock(self) -> bool:
        """Release the table's lock, and return whether the snapshot can serve another table."""
        with suppress(OutageError):
            if self._connection.is_idle:
                self._connection.execute("ROLLBACK TO unlocked")
                return True
        return False

    def _copy_one(self, table: Table, batch: Batch) -> Iterator[bool]:
        """Yield whether a later round could continue the copy."""
        position, estimate = self._position, self._lock(table)
        copy = self._copy_outbox if self._settings.is_outbox(table.name) else self._copy_table
        for can_resume in copy(table, batch):
            rows = position.cursor.rows if position.cursor else 0
            self._context.snapshot = Snapshot(table.name, rows, estimate, len(position.pending))
            yield can_resume

    def _is_outdated(self, table: Table) -> bool:
        """Whether a table was removed, altered, or changed unseen since this round began."""
        is_same = self._position.tables.get(table.name) is self._members[table.name]
        return not is_same or table.oid in self._changed

    def _lock(self, table: Table) -> int | None:
        """Return the estimated rows. The snapshot lacks those of a part since rewritten or lost."""
        self._connection.execute(f"SELECT FROM {table.sql} LIMIT 0")
        names = quote(str(table.oid)), quote(identifier(table.schema, table.table))
        partitions = quote([each.oid for each in table.partitions])
        is_same, estimate = self._connection.execute(_STORAGE.format(*names, partitions))
        if is_same != "t":
            raise OutdatedError("it is rewritten after each snapshot")
        # The snapshot shows the former names of columns, but a query uses the present ones.
        then, now = (
            {(x.number, x.name) for x in read_layouts(each, [table.oid])[table.oid].fields}
            for each in (self._connection, self._catalog)
        )
        # The snapshot can also show a migration whose commit the exclusions could not yet see.
        judged = self._exclusions.tables.get(table.oid, table).layout.fields
        if not then <= now & {(x.number, x.name) for x in judged}:
            raise OutdatedError("it is altered after each snapshot")
        return int(estimate) if estimate else None

    def _copy_table(self, table: Table, batch: Batch) -> Iterator[bool]:
        connection = self._connection
        columns, key = definition = read_definition(connection, table.oid)
        hidden = self._exclusions.hidden(
            table.oid, table.name, ((x.number, x.name) for x in columns)
        )
        columns = [
            x for x in columns if x.name in key or (table.lists(x.name) and x.name not in hidden)
        ]
        types = read_types(connection, columns)
        relation = Relation(table.oid, table.schema, table.table, [*columns], key)
        format_without = partial(
            TableFormat,
            self._settings,
            self._context,
            connection.database,
            self._topic(table.name),
            relation,
            definition,
            types,
        )
        if probe := self._exclusions.guesses.probe(relation, definition, hidden):
            hidden |= probe.stored_copies()
        if self._exclusions.revealed(table.name, hidden.intersection(key)):
            raise OutageError(f"{table.name} had another key, so its copy needs a newer snapshot")
        form = format_without(hidden)

        def add_checked(batch: Batch, change: Change, stamp: bytes) -> None:
            nonlocal form
            if probe and probe.is_needed and (found := probe.copies(change)):
                hidden.update(found)
                form = format_without(hidden)
                if self._exclusions.revealed(table.name, found.intersection(key)):
                    self._abandon(table)
            if not self._is_outdated(table):
                form.add(batch, change, stamp)

        ordered = (columns[list(types).index(each)] for each in key)
        facts = [
            (x.name, x.type_oid, x.modifier, x.collation, types[x.name].labels) for x in ordered
        ]
        add = add_checked if probe and probe.is_needed else form.add
        return self._copy_rows(table, batch, types, key, ascii(facts), add)

    def _abandon(self, table: Table) -> None:
        """End this round, and let the table's next copy start over."""
        position = self._position
        position.tables[table.name] = replace(position.tables[table.name])
        assert position.cursor
        position.cursor.order = ""

    def _copy_outbox(self, table: Table, batch: Batch) -> Iterator[bool]:
        columns, key = read_definition(self._connection, table.oid)
        types, name = read_types(self._connection, columns), outbox_columns(self._settings)[0]
        if not key or types[key[0]].name not in ("int2", "int4", "int8"):
            types, key = types | _INSERTION, list(_INSERTION)
        form = OutboxFormat(self._settings, self._context, table.name, types)

        def add(batch: Batch, change: Change, stamp: bytes) -> None:
            event = dict(zip(types, change.new or (), strict=True)).get(name)
            if (table.oid, event) not in self.streamed:
                form.add(batch, change, stamp)

        return self._copy_rows(table, batch, types, key, ascii(key), add)

    def _take_cursor(self, table: Table) -> Cursor | None:
        """Make a table's cursor the current one. One other copy can continue later."""
        position = self._position
        cursors = {each.table: each for each in (position.suspended, position.cursor) if each}
        position.cursor, others = cursors.pop(table.name, None), iter(cursors.values())
        position.suspended = next(others, None)
        for each in (x for x in others if x.rows and not x.key):
            position.tables[each.table].miss("repeat")
        return position.cursor

    def _copy_rows(
        self,
        table: Table,
        batch: Batch,
        types: dict[str, Type],
        key: list[str],
        facts: str,
        add: Callable[[Batch, Change, bytes], None],
    ) -> Iterator[bool]:
        """Continue at the cursor if it has the same ``facts``, which describe the key's order."""
        connection, position = self._connection, self._position
        indexes = [list(types).index(each) for each in key]
        order, cursor = xxh64_hexdigest(facts.encode()), self._take_cursor(table)
        if not (key and cursor and cursor.order == order):
            replaces = self._can_replace and not position.tables[table.name].keeps_rows
            if self._can_replace:
                batch.started.add(table.name)
                batch.ended.discard(table.name)
            if cursor and cursor.rows:
                self._context.warn(f"{table.name} is copied again: it has no key, or was altered")
                if not (key or replaces):
                    position.tables[table.name].miss("repeat")
            cursor = position.cursor = Cursor(table.name, order, [], 0)
        condition = read_filter(connection, table.entry) if table.has_filter else "true"
        if key:  # `_unlock` restores the round's timeouts
            connection.execute(
                f"SET LOCAL tcp_user_timeout = '{FROZEN_S_MAX}s';"
                f" SET LOCAL idle_in_transaction_session_timeout = '{FROZEN_S_MAX}s'"
            )
        connection.execute(_copy_statement(table, types, key, cursor, condition))
        # A query also reads the partitions that were attached after its snapshot.
        excluded = self._exclusions.outside(table) if table.is_partitioned else []
        if has_partition(self._catalog, table.oid, excluded):
            self._abandon(table)
        overlay = self._overlays[table.oid] = Overlay(list(types), key)
        first = cursor.rows
        yield False
        for lines in connection.copied() if key else spooled(self._read_and_unlock()):
            for line in lines:
                row = copied_row(line, connection.codec)
                if now := overlay.current(row) if overlay.size_bytes else row:
                    add(batch, Change(b"r", self._stamp_lsn, table.oid, None, now), self._stamp)
                cursor.rows += 1
                if batch.is_full or overlay.size_bytes or line is lines[-1]:
                    cursor.key = [(row[x] or "").encode(errors="surrogateescape") for x in indexes]
                if batch.is_full:
                    yield bool(key)
            yield bool(key) and cursor.rows > first
        overlay.is_full = True  # the stream waits, so that the deferred changes end
        for form, change, stamp in overlay.deferred:
            form.add(batch, change, stamp)
            cursor.rows += 1
            if batch.is_full:
                yield False

    def _read_and_unlock(self) -> Iterator[list[bytes]]:
        yield from self._connection.copied()
        self._unlock()
