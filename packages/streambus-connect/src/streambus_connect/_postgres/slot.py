"""The replication slot: its creation, and whether it still holds every change after a position."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from msgspec import Struct
from psycopg.sql import quote

from streambus_connect._postgres.connection import Connection, identifier
from streambus_connect._postgres.pgoutput import format_lsn, parse_lsn
from streambus_connect._postgres.position import (
    Backlog,
    DebeziumOffset,
    History,
    Position,
    gap_error,
)
from streambus_connect._postgres.settings import PostgresSettings, default_name
from streambus_connect._postgres.stream import Stream
from streambus_connect.errors import ConfigError, FatalError, OutageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._plugin import Context

_STATE = """
    SELECT coalesce(confirmed_flush_lsn - '0/0', 0) AS lsn, active_pid,
        pg_current_wal_lsn() - restart_lsn AS retained_bytes,
        (database = current_database() AND plugin = 'pgoutput'
            AND NOT two_phase) IS TRUE AS is_suitable,
        (wal_status = 'lost' OR to_jsonb(s)->>'invalidation_reason' IS NOT NULL) IS TRUE AS is_lost
    FROM pg_replication_slots s WHERE slot_name = {}
"""
RELEASE_S = 15
"""The wait for a slot in use. It exceeds the ``wal_sender_timeout`` of a frozen predecessor."""
FIXED_MINOR_VERSIONS = {14: 18, 15: 13, 16: 9, 17: 5}
"""Before these, a transaction that is open while its table is published can hide all further
changes of that table from the stream. A stream that starts after the transaction has them."""
_SLOW_CREATION_S, _CREATION_S_MAX = 10, 3600
_DELAYED = "an open transaction has delayed a new slot; see pg_stat_activity and pg_prepared_xacts"


class _State(Struct):
    lsn: int
    active_pid: int | None
    retained_bytes: int | None
    is_suitable: bool
    is_lost: bool


def await_writers(connection: Connection, context: Context) -> Iterator[None]:
    """Yield until the write transactions that are open now have ended."""
    [xid], started = connection.execute("SELECT pg_current_xact_id()"), time.monotonic()
    while connection.execute(f"SELECT pg_snapshot_xmin(pg_current_snapshot()) < '{xid}'") == ["t"]:
        if (asked := time.monotonic()) > started + _SLOW_CREATION_S:
            context.warn(_DELAYED)
        while time.monotonic() < asked + 0.1:
            yield


def create_slot(connection: Connection, context: Context, definition: str) -> Iterator[int]:
    """Yield 0 while older write transactions delay a new slot, and then its consistent point."""
    with suppress(OutageError):  # not on all platforms; it frees the slot of a killed client
        connection.execute("SET client_connection_check_interval = '1s'")
    connection.execute("SET lock_timeout = 0")
    if "USE_SNAPSHOT" in definition:
        connection.execute("BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ")
    connection.silence_s_max, started = _CREATION_S_MAX, time.monotonic()
    connection.send(f"CREATE_REPLICATION_SLOT {definition}")
    while not connection.is_ready(0.05):
        if time.monotonic() > started + _SLOW_CREATION_S:
            context.warn(_DELAYED)
        yield 0
    yield parse_lsn(connection.result()[1])


class Slot:
    """The source's permanent slot."""

    def __init__(
        self, settings: PostgresSettings, context: Context, connection: Connection
    ) -> None:
        self._settings, self._context, self._connection = settings, context, connection
        self.name = settings.slot or default_name(context.name)

    @property
    def misses_new_tables(self) -> bool:
        """Whether a stream of this server can hide the changes of a newly published table."""
        fixed = FIXED_MINOR_VERSIONS.get(self._connection.version, 0)
        return self._connection.minor_version < fixed

    def state(self) -> _State | None:
        """Read the slot's state; None if it does not exist."""
        found = self._connection.select(_State, _STATE, self.name)
        if found and not found[0].is_suitable:
            problem = f"{self.name} has another database, plugin or mode"
            raise ConfigError("slot", problem, remedy="choose another name")
        return found[0] if found else None

    def released(self, error: type[OutageError | FatalError] = OutageError) -> _State | None:
        """Read the state once the server has noticed that the last reader is gone."""
        deadline = time.monotonic() + RELEASE_S
        while (state := self.state()) and (pid := state.active_pid):
            if time.monotonic() > deadline:
                raise error(
                    f"the slot {self.name} is in use by server process {pid}",
                    remedy="each source needs a slot of its own",
                )
            time.sleep(0.02)
        return state

    def history(self) -> History:
        """Identify the server, through a replication connection."""
        with closing(Connection(self._settings, replication=True)) as connection:
            system, timeline, lsn, _ = connection.execute("IDENTIFY_SYSTEM")
            forks = "" if timeline == "1" else connection.execute(f"TIMELINE_HISTORY {timeline}")[1]
        return History(system, int(timeline), parse_lsn(lsn), forks)

    def create(self) -> int:
        """Create the slot, and return its position."""
        has_failover = self._connection.version >= 17
        options = "(SNAPSHOT 'nothing', FAILOVER)" if has_failover else "NOEXPORT_SNAPSHOT"
        definition = f"{identifier(self.name)} LOGICAL pgoutput {options}"
        with closing(Connection(self._settings, replication=True)) as connection:
            return max(create_slot(connection, self._context, definition))

    def drop(self) -> None:
        """Drop the slot, if it exists."""
        if self.released():
            self._connection.execute(f"SELECT pg_drop_replication_slot({quote(self.name)})")

    def stream(self, publication: str, lsn: int) -> Stream:
        """Acquire the slot."""
        self.released()
        return Stream(self._settings, self._connection, self.name, publication, lsn)

    def confirmed(self, lsn_max: int | None = None) -> int:
        """The slot's position. Raises `GapError` if it has none, or one after ``lsn_max``."""
        if (state := self.state()) is None:
            problem = "is missing"
        elif state.is_lost:
            problem = "was invalidated, for example by max_slot_wal_keep_size"
        elif lsn_max is not None and state.lsn > lsn_max:
            problem = f"is at {format_lsn(state.lsn)}, ahead of the stored {format_lsn(lsn_max)}"
        else:
            return state.lsn
        raise gap_error(f"the slot {self.name} {problem}", self._context)

    def verify(self, position: Position) -> None:
        """Raise `GapError` unless the position can be resumed. Adopt the server's timeline."""
        history, state = self.history(), self.state()
        if problem := history.divergence(position):
            raise gap_error(problem, self._context)
        # A running source may have advanced the slot since the position was read.
        needed = min([position.lsn, *(each.lsn for each in position.backlogs)])
        self.confirmed(None if state and state.active_pid else needed)
        position.timeline = history.timeline

    def verify_replay(self, publication: str, position: Position) -> None:
        """Raise `GapError` if a slot that lags the position replays other transactions.

        A restored disk image has the same identifier, timeline and slot, and soon the same LSNs.
        """
        if (confirmed := self.confirmed()) == position.lsn:
            return
        lsn, time_us = position.last_commit
        expected, last = position.last_commit if time_us and lsn >= confirmed else None, None
        hidden = self._uncopied(position) if self.misses_new_tables else {}
        with closing(self.stream(publication, lsn)) as stream:
            for begin, _, change in stream.scan(position.lsn + bool(position.changes)):
                if change.oid in hidden and (begin.lsn, begin.time_us) != expected:
                    # The former stream may have hidden it. The copy has all but deleted events.
                    is_kept = any(each.oid == change.oid for each in position.backlogs)
                    if self._settings.is_outbox(hidden[change.oid]) and not is_kept:
                        position.backlogs.append(Backlog(change.oid, begin.lsn, 0))
                    continue
                last = begin.lsn, begin.time_us
                if last != expected or begin.lsn == position.lsn:
                    break
        if last != expected:
            raise gap_error("the database was restored to an earlier state", self._context)

    def _uncopied(self, position: Position) -> dict[int, str]:
        """The names of the tables whose copy has not begun, by OID."""
        begun = {each.table for each in (position.cursor, position.suspended) if each}
        names = position.tables.keys() & (set(position.pending) - begun)
        return {position.tables[x].oid: x for x in names}

    def unreadable(self, publication: str, lsn: int) -> list[tuple[int, int]]:
        """The range after an LSN, if any, in which the publication did not exist.

        A stream fails at the first change in it. The server does not tell where it ends, so this
        bisects for the earliest start from which a stream succeeds.
        """

        def failure(start: int, end: int) -> int | None:
            with closing(self.stream(publication, start)) as stream:
                return stream.readable_until(end)

        for _ in await_writers(self._connection, self._context):
            time.sleep(0.02)
        high = self._connection.end_lsn()
        if (reached := failure(lsn, high)) is None:
            return []
        first = low = max(reached, lsn)
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if failure(middle, high) is None else (middle, high)
        return [(first, high)]

    def take_over(self, publication: str, offset: DebeziumOffset, position: Position) -> None:
        """Advance a position from the slot's to Debezium's last record, confirming nothing."""
        end_lsn = self.history().lsn
        if max(offset.lsn, offset.lsn_commit or 0) > end_lsn:
            raise gap_error("Debezium's offset is beyond the server's WAL", self._context)
        if offset.message == "COMMIT" and (offset.lsn_commit or 0) >= position.lsn:
            position.start_at(offset.lsn_commit or 0)
            return
        with closing(self.stream(publication, position.lsn)) as stream:
            found = offset.locate(stream.scan(end_lsn)) if offset.lsn_proc else None
        if found:
            begin, position.changes = found
            position.lsn, position.last_commit = begin.lsn, (begin.lsn, begin.time_us)
        elif offset.lsn_proc or offset.lsn != position.lsn:
            self._context.warn(
                f"Debezium's last change is not in the slot {self.name}; resuming at the slot's"
                " position, which can cause duplicates, or a gap if the slot was re-created"
            )
