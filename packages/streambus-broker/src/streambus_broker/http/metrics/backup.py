"""Backup metrics: uploaded bytes on every broker, and overall progress on the controller."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.http.view import BrokerView


def backup_metrics(broker: BrokerView) -> Iterator[Metric]:
    """Yield the uploaded bytes, and on the controller also the backup's progress."""
    backup_coordinator, now_ms = broker.conductor, broker.node.time.now_ms()
    yield CounterMetricFamily(
        "streambus_backup_saved_bytes",
        "Bytes of batches that this broker has saved.",
        value=backup_coordinator.uploader.saved_bytes,
    )
    if broker.node.state.backup is None or not broker.quorum.is_controller:
        return
    yield GaugeMetricFamily(
        "streambus_backup_failing",
        "1 while the backup is blocked, or its last check has failed.",
        value=float(backup_coordinator.problem is not None),
    )
    for name, text, time_ms in (
        (
            "streambus_backup_age_seconds",
            "Age of the latest restore point that lacks no history.",
            backup_coordinator.last_ms,
        ),
        (
            "streambus_backup_partial_age_seconds",
            "Age of the latest restore point, while it lacks history.",
            backup_coordinator.partial_ms,
        ),
        (
            "streambus_backup_exact_age_seconds",
            "Age of the latest exact restore point, or of the first if none is exact.",
            backup_coordinator.exact_ms,
        ),
        (
            "streambus_backup_verified_age_seconds",
            "Age of the latest restore point that was verified by sampling.",
            backup_coordinator.verified_ms,
        ),
        (
            "streambus_backup_restored_age_seconds",
            "Age of the latest restore point that passed a restore test.",
            backup_coordinator.restored_ms,
        ),
    ):
        if time_ms >= 0:
            yield GaugeMetricFamily(name, text, value=max(0, now_ms - time_ms) / 1000)
    if backup_coordinator.ledger is not None:
        missing = backup_coordinator.ledger.unsaved_ranges().values()
        yield GaugeMetricFamily(
            "streambus_backup_behind_records",
            "Committed records that are not saved yet.",
            value=sum(end - start for start, end in missing),
        )
        yield GaugeMetricFamily(
            "streambus_backup_history_records",
            "Older records that are still to be copied.",
            value=backup_coordinator.history_records,
        )
