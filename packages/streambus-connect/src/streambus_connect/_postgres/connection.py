"""A libpq connection on which every wait is bounded, and every failure is an outage.

It uses only the simple query protocol, which replication connections require. An ordinary
connection keeps no settings between statements: a pooler may share its session with an application.
"""

from __future__ import annotations

import select
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import DiagnosticField, ExecStatus, TransactionStatus

from streambus_connect._postgres.encodings import client_codec
from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_connect._postgres.settings import PostgresSettings

T = TypeVar("T")
_DEFAULTS = {
    "fallback_application_name": "streambus-connect",
    "connect_timeout": 10,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "tcp_user_timeout": 30_000,
}
_SETTINGS = {
    "search_path": "pg_catalog",
    "timezone": "UTC",
    "datestyle": "ISO, YMD",
    "intervalstyle": "iso_8601",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "lc_monetary": "C",
    "standard_conforming_strings": "on",
    "array_nulls": "on",
    "row_security": "off",
    "jit": "off",
    "wal_sender_timeout": "10s",
    "lock_timeout": "20s",
    "statement_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
}
_SESSION = """
    SELECT pg_catalog.scale(0::pg_catalog.money::numeric), pg_catalog.getdatabaseencoding(),
        pg_catalog.pg_backend_pid()
"""
_GATHER_S = 0.002
"""The pause before a wait for COPY data. It avoids waking up for each message."""


class UndefinedObjectError(OutageError):
    """The server lacks an object, such as the publication at the time of a change."""


def identifier(*parts: str) -> str:
    """Quote a name for SQL."""
    return ".".join('"' + each.replace('"', '""') + '"' for each in parts)


def quote(value: object) -> str:
    """A literal for SQL. libpq would check a text against its last connection's encoding."""
    if not isinstance(value, str):
        return sql.quote(value)
    return "E'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


@contextmanager
def _outages() -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        raise OutageError(f"PostgreSQL: {' '.join(str(error).split())}") from None


class Connection:
    """A session with fixed output formats, for one thread at a time, except for ``probe``.

    Attributes:
        version: The server's major version.
        minor_version: The server's minor version.
        codec: Python's name for the encoding of the session's texts.
        money_scale: The decimal places of the database's currency. This session prints two.
        silence_s_max: How long to wait for a server that sends nothing.
    """

    def __init__(self, settings: PostgresSettings, *, replication: bool = False) -> None:
        options: dict[str, Any] = _DEFAULTS | conninfo_to_dict(settings.url)
        options |= {"client_encoding": "UTF8", "replication": "database" if replication else None}
        if settings.password is not None:
            options["password"] = settings.password
        with _outages():
            self._connection = psycopg.connect(autocommit=True, **options)
        self._libpq = self._connection.pgconn
        self._lock = threading.Lock()  # excludes `probe` from `execute` and `close`
        self.version, self.minor_version = divmod(self._libpq.server_version, 10_000)
        self.database = self._libpq.db.decode()
        self.silence_s_max, self._silence_s = 30.0, 0.0
        self._prefix, self._has_copy_ended, self.codec = "", False, "utf-8"
        try:
            self._configure(replication=replication)
        except BaseException:
            self.close()
            raise

    def _configure(self, *, replication: bool) -> None:
        if replication:  # fails if a pooler has passed on an ordinary session instead
            self.execute("IDENTIFY_SYSTEM")
        scale, encoding, pid = self.execute(_SESSION)
        self.money_scale, values = int(scale), dict(_SETTINGS)
        is_raw = replication or encoding == "SQL_ASCII"
        if is_raw and (codec := client_codec(encoding, self.execute)):
            values["client_encoding"], self.codec = encoding, codec
        if self.version >= 17:
            values["transaction_timeout"] = "0"
        if self.version >= 14 and (replication or int(pid) == self._libpq.backend_pid):
            self.execute("SET idle_session_timeout = 0")  # a pooler reports another process ID
        scope = "SESSION" if replication else "LOCAL"
        statements = "".join(f"SET {scope} {name} = '{each}';" for name, each in values.items())
        if replication:
            self.execute(f"{statements} SET default_transaction_isolation = 'read committed'")
        else:
            self._prefix = f"SET TRANSACTION ISOLATION LEVEL READ COMMITTED;{statements}\n"

    def close(self) -> None:
        """End the session, and with it any temporary slot."""
        with self._lock:
            self._connection.close()

    @property
    def is_idle(self) -> bool:
        """Whether the session is open, and runs no statement."""
        status = self._libpq.transaction_status
        return status not in (TransactionStatus.ACTIVE, TransactionStatus.UNKNOWN)

    def probe(self) -> None:
        """Raise `OutageError` if the server has ended this session while it was idle."""
        if self._lock.acquire(blocking=False):
            try:
                with _outages():
                    self._libpq.consume_input()
            finally:
                self._lock.release()

    def _await_input(self, wait_s: float) -> None:
        poll = select.poll()
        poll.register(self._libpq.socket, select.POLLIN)
        self._libpq.flush()
        self._silence_s = 0 if poll.poll(wait_s * 1000) else self._silence_s + wait_s
        if self._silence_s > self.silence_s_max:
            raise OutageError(f"PostgreSQL has not answered for {self.silence_s_max:g} seconds")
        self._libpq.consume_input()

    def send(self, statement: str) -> None:
        """Start a statement."""
        with _outages():
            self._libpq.send_query((self._prefix + statement).encode(self.codec, "surrogateescape"))

    def is_ready(self, wait_s: float) -> bool:
        """Wait for a result of the started statement."""
        with _outages():
            if self._libpq.is_busy():
                self._await_input(wait_s)
            return not self._libpq.is_busy()

    def result(self) -> list[str]:
        """Wait until the statement ends or its COPY begins, and return its first row."""
        row, error, state = [], "", None
        while True:
            while not self.is_ready(0.1):
                pass
            result = self._libpq.get_result()
            if result is None or result.status in (ExecStatus.COPY_OUT, ExecStatus.COPY_BOTH):
                break
            error = error or result.error_message.decode(self.codec, "replace")
            state = state or result.error_field(DiagnosticField.SQLSTATE)
            if result.ntuples:
                values = (result.get_value(0, n) or b"" for n in range(result.nfields))
                row = [each.decode(self.codec, "replace") for each in values]
        if error:
            kind = UndefinedObjectError if state == b"42704" else OutageError
            raise kind(f"PostgreSQL: {' '.join(error.split())}")
        return row

    def execute(self, statement: str) -> list[str]:
        """Run a statement, and return its first row."""
        with self._lock:
            self.send(statement)
            return self.result()

    def end_lsn(self) -> int:
        """The end of the WAL that a stream can read now."""
        return int(self.execute("SELECT pg_current_wal_flush_lsn() - '0/0'")[0])

    def insert_lsn(self) -> int:
        """An LSN after all commits so far, including asynchronous ones."""
        return int(self.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")[0])

    def select(self, kind: type[T], query: str, *values: object) -> list[T]:
        """Return a query's rows as structs. The values replace its ``{}`` as literals."""
        query = query.format(*map(quote, values))
        [rows] = self.execute(f"SELECT json_agg(q) FROM ({query}) q")  # noqa: S608 - quoted
        return [msgspec.convert(x, kind, strict=False) for x in msgspec.json.decode(rows or "[]")]

    def receive(self, wait_s: float) -> tuple[list[bytes], bool]:
        """Return the next messages of a COPY, possibly none, and whether it has ended."""
        messages: list[bytes] = []
        get = self._libpq.get_copy_data
        with _outages():
            if self._has_copy_ended:  # an error is raised only after the messages before it
                self._has_copy_ended = False
                self.result()
                return [], True
            size, data = get(1)
            if size == 0:  # read only into an empty buffer, which therefore stays small
                self._libpq.consume_input()
                size, data = get(1)
            while size > 0:
                messages.append(data.tobytes())
                size, data = get(1)
            if size < 0:
                self._has_copy_ended = True
            elif messages:
                self._silence_s = 0
            else:
                time.sleep(_GATHER_S)
                self._await_input(wait_s)
        return messages, False

    def reply(self, message: bytes) -> None:
        """Send a message in a replication stream, unless `receive` has yet to report its end."""
        if self._has_copy_ended:
            return
        with _outages():
            self._libpq.put_copy_data(message)
            self._libpq.flush()
