"""Metrics of the transactions that this broker coordinates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

from streambus_broker.coordinators.entries import State

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.http.view import BrokerView


def transaction_metrics(broker: BrokerView) -> Iterator[Metric]:
    """Yield metrics on this broker's open and completed transactions."""
    coordinators = broker.coordinators
    unsettled = list(coordinators.transactions())
    began_ms = [each.began_ms for each in unsettled if each.state is State.OPEN]
    states = GaugeMetricFamily(
        "streambus_transactions",
        "Transactions that are open, or whose markers are not all written yet.",
        labels=["state"],
    )
    states.add_metric(["open"], len(began_ms))
    states.add_metric(["ending"], len(unsettled) - len(began_ms))
    yield states
    oldest_s = 0.0
    if began_ms:
        oldest_s = max(0.0, (broker.node.time.latest_ms() - min(began_ms)) / 1000)
    yield GaugeMetricFamily(
        "streambus_transaction_open_seconds_max",
        "Age of the oldest open transaction.",
        value=oldest_s,
    )
    ended = CounterMetricFamily(
        "streambus_transactions_ended", "Transactions that have ended.", labels=["outcome"]
    )
    for state, count in coordinators.markers.ended.items():
        ended.add_metric([state.value], count)
    yield ended
    yield CounterMetricFamily(
        "streambus_transactions_timed_out",
        "Transactions that were aborted because they timed out.",
        value=coordinators.markers.timed_out,
    )
