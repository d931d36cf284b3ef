"""Metrics of the groups that this broker coordinates, under kafka_exporter's names."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client.metrics_core import GaugeMetricFamily, Metric

if TYPE_CHECKING:
    from streambus_broker.http.view import BrokerView
    from streambus_broker.network.steps import Steps

_PREFIX = "kafka_consumergroup_"


def group_metrics(broker: BrokerView) -> Steps[list[Metric]]:
    """Yield consumer group metrics; a topic's total lag is omitted if an end offset is unknown."""
    partition = ["consumergroup", "topic", "partition"]
    offsets = GaugeMetricFamily(
        f"{_PREFIX}current_offset", "Next offset to be read.", None, partition
    )
    lags = GaugeMetricFamily(f"{_PREFIX}lag", "Unprocessed records.", None, partition)
    topic = ["consumergroup", "topic"]
    offset_sums = GaugeMetricFamily(
        f"{_PREFIX}current_offset_sum", "Sum of the group's offsets in a topic.", None, topic
    )
    lag_sums = GaugeMetricFamily(
        f"{_PREFIX}lag_sum", "Total lag of the group in a topic.", None, topic
    )
    members = GaugeMetricFamily(f"{_PREFIX}members", "Members.", None, ["consumergroup"])
    groups, omitted_count = yield from broker.ends.reported_groups()
    omitted = GaugeMetricFamily(
        "streambus_groups_omitted",
        "Empty groups beyond metrics_empty_group_offsets_max.",
        labels=[],
    )
    if omitted_count:
        omitted.add_metric([], omitted_count)
    for group in groups:
        yield
        members.add_metric([group.name], len(group.members))
        sums: dict[str, tuple[int, int]] = {}
        unknown: set[str] = set()
        for claim in list(group.claims.values()):
            yield
            if claim.offset < 0:
                continue
            key = [group.name, claim.topic, str(claim.partition)]
            offsets.add_metric(key, claim.offset)
            lag = broker.ends.lag(group.name, claim)
            if lag is None:
                unknown.add(claim.topic)
            else:
                lags.add_metric(key, lag)
            offset_sum, lag_sum = sums.get(claim.topic, (0, 0))
            sums[claim.topic] = offset_sum + claim.offset, lag_sum + (lag or 0)
        for name, (offset_sum, lag_sum) in sums.items():
            yield
            offset_sums.add_metric([group.name, name], offset_sum)
            if name not in unknown:  # a false zero would suppress the lag alert for two hours
                lag_sums.add_metric([group.name, name], lag_sum)
    return [offsets, lags, offset_sums, lag_sums, members, omitted]
