"""Waits until the catalog shows a migration whose changes the stream is delivering.

The server streams a transaction once its commit is in the WAL. Other sessions see it later: after
a synchronous standby has confirmed it, or whenever a busy server next runs its process.
"""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING

from streambus_connect.errors import OutageError

if TYPE_CHECKING:
    from streambus_connect._postgres.connection import Connection

WAIT_S_MAX = 10
_POLL_S_MIN, _POLL_S_MAX = 0.002, 0.1
# A transaction releases its locks only when it is visible. Changes of rows take only weaker ones.
_MIGRATING = """
    WITH locks AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted)
    SELECT current_setting('synchronous_standby_names'), current_setting('application_name')
    FROM locks WHERE (locktype = 'relation' OR classid = 'pg_type'::regclass)
        AND mode ~ '^(ShareUpdateExclusive|Share|ShareRowExclusive|Exclusive|AccessExclusive)Lock$'
        AND virtualtransaction IN (SELECT virtualtransaction FROM locks WHERE transactionid = '{}')
    LIMIT 1
"""
_STANDBY_NAME = re.compile(r'"((?:[^"]|"")*)"|([^\s,()]+)')


def counts_as_standby(standby_names: str, application_name: str) -> bool:
    """Whether a value of ``synchronous_standby_names`` includes a client."""
    found = _STANDBY_NAME.findall(standby_names.lower())
    names = {plain or quoted.replace('""', '"') for quoted, plain in found}
    return not names.isdisjoint(("*", application_name.lower()))


def is_migrating(connection: Connection, xid: int) -> bool:
    """Whether a streamed transaction holds the locks of DDL, and can end without the source.

    A commit may itself wait for a source that counts as a synchronous standby.
    """
    found = connection.execute(_MIGRATING.format(xid)) if connection.sees_locks else []
    return bool(found) and not counts_as_standby(*found)


def await_migration(connection: Connection, xid: int) -> None:
    """Return when a migration is visible. Raises `OutageError` if that takes long."""
    deadline, pause_s = time.monotonic() + WAIT_S_MAX, _POLL_S_MIN
    while is_migrating(connection, xid):
        if time.monotonic() > deadline:
            raise OutageError(
                f"the migration in transaction {xid} has not finished its commit",
                remedy="check the synchronous standbys in pg_stat_replication",
            )
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_S_MAX)
