"""The tasks' metrics, in Prometheus' text format. Pure."""

from __future__ import annotations

from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_connect._runtime.status import Status

_METRICS = {
    "healthy": ("is_healthy", "1 if the task is running or on standby, and no table has an error."),
    "records_total": ("records", "Records committed."),
    "dead_letters_total": ("dead_letters", "Dead letters written."),
    "restarts_total": ("restarts", "Restarts of the task's process after a crash or stall."),
    "lag_records": ("lag", "Records that the whole sink has not written yet."),
    "retained_bytes": ("retained_bytes", "WAL that the database keeps for the source."),
    "snapshot_rows": ("snapshot.rows", "Rows copied from the snapshot's current table."),
    "snapshot_tables_left": ("snapshot.tables_left", "Tables that the snapshot has not finished."),
}


def render_metrics(statuses: list[Status]) -> str:
    """Format all metrics. An unknown value has no sample."""
    lines = []
    for suffix, (attribute, text) in _METRICS.items():
        name = f"streambus_connect_{suffix}"
        kind = "counter" if suffix.endswith("_total") else "gauge"
        lines += [f"# HELP {name} {text}", f"# TYPE {name} {kind}"]
        for each in statuses:
            with suppress(AttributeError):  # no snapshot
                if (value := attrgetter(attribute)(each)) is not None:
                    lines.append(f'{name}{{connector="{each.name}",task="{each.task}"}} {value:d}')
    return "\n".join(lines) + "\n"
