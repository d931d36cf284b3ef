"""The tasks' metrics, in Prometheus' text format. Pure."""

from __future__ import annotations

from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

from streambus_client.runtime.metrics import labels, render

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
    families = []
    for suffix, (attribute, text) in _METRICS.items():
        kind = "counter" if suffix.endswith("_total") else "gauge"
        samples = {}
        for each in statuses:
            with suppress(AttributeError):  # no snapshot
                if (value := attrgetter(attribute)(each)) is not None:
                    samples[labels(connector=each.name, task=each.task)] = int(value)
        families.append((suffix, kind, text, samples))
    return render("streambus_connect", families)
