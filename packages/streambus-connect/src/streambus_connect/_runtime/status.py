"""A task's status, as the status topic holds it and as the supervisor receives it."""

from __future__ import annotations

from typing import Literal

import msgspec

from streambus_connect._config.options import INTERNAL_PREFIX
from streambus_connect._plugin import Snapshot, TableState  # noqa: TC001 - msgspec resolves them

STATUS_TOPIC = f"{INTERNAL_PREFIX}status"
STATUS_CONFIG = {"cleanup_policy": "compact,delete", "retention_ms": 7 * 86_400_000}
STATUS_INTERVAL_S = 10
LOST_AFTER_S = 3 * STATUS_INTERVAL_S

State = Literal[
    "starting", "standby", "running", "retrying", "stalled", "failed", "stopped", "lost"
]


def status_topic(name: str) -> str:
    """The private topic for a connector's reports. All connectors share `STATUS_TOPIC`."""
    return f"{STATUS_TOPIC}.{name}"


class Status(msgspec.Struct, kw_only=True):
    """The status of one task. Its record's key is ``name/owner/task``.

    Attributes:
        version: The version of this layout.
        name: The connector's name.
        kind: ``source`` or ``sink``.
        type: The plugin's name.
        owner: The host and process id of the supervisor.
        task: The task's number at its supervisor.
        tasks: How many tasks the connector has at this supervisor.
        state: ``standby`` has no partitions, ``retrying`` recovers by itself, ``failed`` needs an
            operator, ``stalled`` is blocked, and ``stopped`` was shut down. Only readers assign
            ``lost``, to a task that ended without a last report.
        time_ms: When the status was taken.
        records: The records committed since the process started.
        dead_letters: The dead letters written since the process started.
        restarts: How often the supervisor has restarted the process.
        lag: The records that a sink's whole group has not written yet.
        retained_bytes: The log that the external system keeps for a source.
        snapshot: The progress of a source's snapshot.
        tables: The tables that differ from their source, each with a reason and a remedy.
        warnings: The plugin's latest warnings.
        backlog_warnings: How many of the first ``warnings`` are from measuring the backlog.
        error: The last error, which remains after recovery.
        error_ms: When the last error occurred.
        remedy: What an operator should do about the last error, if that is known.
    """

    version: int = 1
    name: str
    kind: str
    type: str = ""
    owner: str = ""
    task: int = 0
    tasks: int = 1
    state: State = "starting"
    time_ms: int = 0
    records: int = 0
    dead_letters: int = 0
    restarts: int = 0
    lag: int | None = None
    retained_bytes: int | None = None
    snapshot: Snapshot | None = None
    tables: tuple[TableState, ...] = ()
    warnings: tuple[str, ...] = ()
    backlog_warnings: int = 0
    error: str | None = None
    error_ms: int | None = None
    remedy: str | None = None

    @property
    def is_healthy(self) -> bool:
        """Whether the task is ready, and no table needs an operator."""
        return self.is_ready and not any(each.is_error for each in self.tables)

    @property
    def is_ready(self) -> bool:
        """Whether the task works, or is ready to take over."""
        return self.state in ("running", "standby")

    @property
    def client_id(self) -> str:
        """Identifies the task among the members of its group."""
        return f"streambus-connect/{self.owner}/{self.task}"


def describe_snapshot(snapshot: Snapshot) -> str:
    """A snapshot's progress, for the log and for ``status``."""
    total = f" of about {snapshot.rows_estimate:,}" if snapshot.rows_estimate else ""
    left = f"tables left: {snapshot.tables_left}"
    return f"snapshot of {snapshot.table}: {snapshot.rows:,}{total} rows; {left}"
