"""A libpq connection on which every wait is bounded, and every failure is an outage.

It uses only the simple query protocol, which replication connections require.
"""

from __future__ import annotations

import select
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import ExecStatus
from psycopg.sql import quote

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
_SESSION = """
    SET search_path = pg_catalog; SET timezone = 'UTC'; SET datestyle = 'ISO, YMD';
    SET intervalstyle = iso_8601; SET extra_float_digits = 3; SET bytea_output = hex;
    SET lc_monetary = 'C'; SET standard_conforming_strings = on; SET row_security = off;
    SET jit = off; SET wal_sender_timeout = '10s'; SET lock_timeout = '20s';
    SET default_transaction_isolation = 'read committed'; SET array_nulls = on;
    SELECT set_config('client_encoding', 'SQL_ASCII', false) -- or one invalid byte ends the stream
    WHERE getdatabaseencoding() = 'SQL_ASCII';
    SELECT set_config(name, '0', false) FROM pg_settings
    WHERE name ~ '^(statement|transaction|idle_.*session)_timeout$'
"""
_GATHER_S = 0.002
"""The pause before a wait for COPY data. It avoids waking up for each message."""


def identifier(*parts: str) -> str:
    """Quote a name for SQL."""
    return ".".join('"' + each.replace('"', '""') + '"' for each in parts)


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
        self.version = self._libpq.server_version // 10_000
        self.database = self._libpq.db.decode()
        self.silence_s_max, self._silence_s = 30.0, 0.0
        try:
            [scale] = self.execute("SELECT pg_catalog.scale(0::pg_catalog.money::numeric)")
            self.money_scale = int(scale)
            self.execute(_SESSION)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the session, and with it any temporary slot."""
        with self._lock:
            self._connection.close()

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
            self._libpq.send_query(statement.encode(errors="surrogateescape"))

    def is_ready(self, wait_s: float) -> bool:
        """Wait for a result of the started statement."""
        with _outages():
            if self._libpq.is_busy():
                self._await_input(wait_s)
            return not self._libpq.is_busy()

    def result(self) -> list[str]:
        """Wait until the statement ends or its COPY begins, and return its first row."""
        row, error = [], ""
        while True:
            while not self.is_ready(0.1):
                pass
            result = self._libpq.get_result()
            if result is None or result.status in (ExecStatus.COPY_OUT, ExecStatus.COPY_BOTH):
                break
            error = error or result.error_message.decode(errors="replace")
            if result.ntuples:
                values = (result.get_value(0, n) or b"" for n in range(result.nfields))
                row = [each.decode(errors="replace") for each in values]
        if error:
            raise OutageError(f"PostgreSQL: {' '.join(error.split())}")
        return row

    def execute(self, statement: str) -> list[str]:
        """Run a statement, and return its first row."""
        with self._lock:
            self.send(statement)
            return self.result()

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
            size, data = get(1)
            if size == 0:  # read only into an empty buffer, which therefore stays small
                self._libpq.consume_input()
                size, data = get(1)
            while size > 0:
                messages.append(data.tobytes())
                size, data = get(1)
            if size < 0:
                self.result()
            elif messages:
                self._silence_s = 0
            else:
                time.sleep(_GATHER_S)
                self._await_input(wait_s)
        return messages, size < 0

    def reply(self, message: bytes) -> None:
        """Send a message in a replication stream."""
        with _outages():
            self._libpq.put_copy_data(message)
            self._libpq.flush()
