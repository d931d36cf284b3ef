"""Metrics of cluster links: each broker reports the mirrored partitions that it leads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from streambus_broker.controller.link_records import FOLLOWING, STOPPED

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.http.view import BrokerView

_HELP = {
    "lag_records": "Lag in offsets of the copies that this broker leads, at the last fetch.",
    "lag_bytes": "Lag in bytes of the copies that this broker leads, at the last fetch.",
    "lag_seconds": "Time since all copies that this broker leads were last caught up.",
    "failing": "1 while the link is failing on this broker and being retried.",
    "stopped_topics": "Topics that a link does not copy until an operator acts.",
}


def link_metrics(broker: BrokerView) -> Iterator[Metric]:
    """Yield the cluster link metrics, with one series per link."""
    families = {
        key: GaugeMetricFamily(f"streambus_link_{key}", text, labels=["link"])
        for key, text in _HELP.items()
    }
    service, state, now_s = broker.links.service, broker.node.state, broker.node.steady_s()
    for name, running in [] if service is None else list(service.running.items()):
        states = {
            topic.name: topic.copy.state
            for topic in list(state.topics.values())
            if topic.copy is not None and topic.copy.link == name
        }
        led = [one for one in running.mirrors.values() if states.get(one.replica.topic) != STOPPED]
        lags = [
            (one.lag, one.high_watermark)
            for one in led
            if states.get(one.replica.topic) == FOLLOWING
        ]
        values = {
            "lag_records": sum(max(0, lag.records(end)) for lag, end in lags),
            "lag_bytes": sum(max(0, lag.behind_bytes) for lag, _ in lags),
            "lag_seconds": max((lag.time_ms(end, now_s) for lag, end in lags), default=0) / 1000,
            "failing": bool(running.problem or any(one.problem for one in led)),
            "stopped_topics": list(states.values()).count(STOPPED) + len(running.conflicts),
        }
        for key, value in values.items():
            families[key].add_metric([name], value)
    yield from families.values()
