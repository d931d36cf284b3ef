"""The PostgreSQL source: decides where to start, and leaves the reading to `Reader`.

Rules:
    1. The slot is confirmed only up to a committed position.
    2. With a stored position, only ``reset`` creates a slot or a publication.
    3. A first start creates nothing until ``check`` would pass.
    4. A first start refuses a slot that another reader uses or has claimed.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

from streambus_connect._plugin import Context, Finding, Json, Limits, Reset, Source, SourceRecord
from streambus_connect._postgres.checks import column_findings, server_findings, slot_findings
from streambus_connect._postgres.connection import Connection
from streambus_connect._postgres.position import DebeziumOffset, Position, parse_position
from streambus_connect._postgres.publication import Publication
from streambus_connect._postgres.reader import Reader
from streambus_connect._postgres.records import topic_suffix
from streambus_connect._postgres.settings import PostgresSettings, matches
from streambus_connect._postgres.slot import Slot
from streambus_connect.errors import ConfigError, FatalError, GapError, OutageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


def _require(findings: Iterable[Finding]) -> None:
    for each in findings:
        if each.is_error:
            raise OutageError(f"{each.problem}; remedy: {each.remedy}")


class PostgresSource(Source):
    """Reads snapshots and changes through logical replication."""

    settings: PostgresSettings
    keyless_partition = 0  # an update must follow the insert of its row

    def __init__(self, settings: PostgresSettings, context: Context) -> None:
        super().__init__(settings, context)
        self._stack = ExitStack()

    @cached_property
    def _connection(self) -> Connection:
        return self._stack.enter_context(closing(Connection(self.settings)))

    @cached_property
    def _slot(self) -> Slot:
        return Slot(self.settings, self.context, self._connection)

    @cached_property
    def _publication(self) -> Publication:
        return Publication(self.settings, self.context, self._connection)

    def close(self) -> None:
        self._stack.close()

    def open(self, position: Json | None) -> None:
        stored = parse_position(position)
        _require(server_findings(self._connection))
        self._position = start = self._resume(stored)
        self._stream = self._slot.stream(self._publication.name, start.lsn)
        self._stack.callback(self._stream.close)
        self._slot.confirmed(start.lsn)  # no other client can move the slot now
        self._reader = Reader(
            self.settings, self.context, self._connection, self._publication, self._stream, start
        )
        self._stack.callback(self._reader.close)
        for each in (*self._publication.unmatched(), *self._column_findings()):
            self.context.warn(each.problem)

    def _column_findings(self) -> Iterator[Finding]:
        return column_findings(self._connection, self.settings, self._publication.tables.values())

    def read(self, limits: Limits) -> tuple[list[SourceRecord], Json]:
        return self._reader.read(limits), msgspec.to_builtins(self._position)

    def committed(self, position: Json) -> None:
        self._stream.confirm(position["lsn"])
        self._publication.claim()

    def retained_bytes(self) -> int | None:
        state = self._slot.state()
        return state.retained_bytes if state else None

    def _verify(self, stored: Position | DebeziumOffset | None) -> None:
        """Raise `FatalError` unless the slot and the publication fit a position."""
        if isinstance(stored, Position):
            self._slot.verify(stored)
            self._publication.verify(stored)
        elif stored or self._slot.state():
            if stored is None and self._publication.is_claimed:
                raise FatalError(
                    f"the slot {self._slot.name} belongs to another source or cluster, or this"
                    " source's position was deleted; set another slot, or drop this one with"
                    f" `streambus connect reset FILE {self.context.name} --drop-slot`"
                )
            self._slot.confirmed()
            if not self._publication.oid:
                raise FatalError(
                    f"the slot {self._slot.name} exists, but not the publication"
                    f" {self._publication.name}; set publication to the slot's, or set another slot"
                )

    def _resume(self, stored: Position | DebeziumOffset | None) -> Position:
        # A first start that retried would take the slot when its reader next reconnects.
        self._slot.released(OutageError if stored else FatalError)
        self._publication.load()
        self._verify(stored)
        if isinstance(stored, Position):
            self._slot.verify_replay(self._publication.name, stored)
            return stored
        if stored is None:
            _require((*self._publication.findings(), *self._column_findings()))
            return self._start(snapshot=self.settings.snapshot)
        position = self._start(snapshot=False)
        self._slot.take_over(self._publication.name, stored, position)
        return position

    def _start(self, *, snapshot: bool) -> Position:
        """Start at the slot's position. A crash before the first checkpoint may have left one."""
        history, state = self._slot.history(), self._slot.state()
        _require(slot_findings(self._connection, (state is None) + snapshot))
        self._publication.create()
        position = Position(
            system=history.system, timeline=history.timeline, publication=self._publication.oid
        )
        added = self._publication.reconcile(position)
        position.pending = added if snapshot else []
        position.start_at(state.lsn if state else self._slot.create())
        return position

    def check(self, position: Json | None) -> Iterator[Finding]:
        try:
            stored, connection = parse_position(position), self._connection
            yield from (problems := list(server_findings(connection)))
            yield from dict.fromkeys(self._publication.findings())
            yield from self._column_findings()
            if isinstance(stored, Position):
                yield from self._publication.missed(stored)
            if not problems:
                needed = (self._slot.state() is None) + self.settings.snapshot
                yield from slot_findings(connection, needed)
                self._slot.history()
                self._verify(stored)
        except OutageError as error:
            yield Finding(str(error), "check url, the password, the server and its pg_hba.conf")
        except FatalError as error:
            problem, _, remedy = str(error).rpartition("; ")
            yield Finding(problem, remedy)

    def topics(self) -> Iterator[str]:
        prefix = self.settings.topic_prefix or self.context.name
        for name in self._publication.tables:
            is_outbox = self.settings.is_outbox(name)
            yield "outbox.event.*" if is_outbox else f"{prefix}.{topic_suffix(name)}"

    def reset(self, position: Json | None, request: Reset) -> Json | None:
        if request.action == "accept-gap":
            raise ConfigError(request.action, "is not a reset of postgres; use --to latest")
        if request.action == "drop":
            self._slot.drop()
            self._publication.drop()
            return None
        _require(server_findings(self._connection))
        _require((*self._publication.findings(), *self._column_findings()))
        for pattern in request.tables:
            if not any(matches(each, pattern) for each in self._publication.tables):
                raise ConfigError(pattern, "is not a table of this source; use schema.table")
        snapshot = {"snapshot": True, "latest": False}.get(request.action, self.settings.snapshot)
        if request.action != "latest":
            try:
                return self._copy_again(position, request.tables or ("*",), snapshot=snapshot)
            except GapError:
                if request.tables:  # the gap concerns other tables too
                    raise
        self._slot.drop()
        return msgspec.to_builtins(self._start(snapshot=snapshot))

    def _copy_again(self, position: Json, patterns: tuple[str, ...], *, snapshot: bool) -> Json:
        """Treat tables as newly added. The slot stays, so its deletes and outbox events arrive."""
        stored = parse_position(position)
        start = stored if isinstance(stored, Position) else self._resume(stored)
        start.tables = {x: each for x, each in start.tables.items() if not matches(x, *patterns)}
        added = self._publication.reconcile(self._resume(start))
        start.pending += added if snapshot else []
        return msgspec.to_builtins(start)
