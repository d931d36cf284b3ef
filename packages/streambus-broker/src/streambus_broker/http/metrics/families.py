"""Builds metric families, whose names get the prefix ``streambus_``."""

from typing import TYPE_CHECKING

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

if TYPE_CHECKING:
    from collections.abc import Mapping


def counter(name: str, text: str, value: float) -> Metric:
    """A counter without labels."""
    return CounterMetricFamily(f"streambus_{name}", text, value=value)


def gauge(name: str, text: str, value: float) -> Metric:
    """A gauge without labels."""
    return GaugeMetricFamily(f"streambus_{name}", text, value=value)


def counter_by(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    """A counter for each value of a label."""
    return _filled(CounterMetricFamily(f"streambus_{name}", text, labels=[label]), values)


def gauge_by(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    """A gauge for each value of a label."""
    return _filled(GaugeMetricFamily(f"streambus_{name}", text, labels=[label]), values)


def _filled(family: CounterMetricFamily | GaugeMetricFamily, values: Mapping[str, float]) -> Metric:
    for key, value in values.items():
        family.add_metric([key], value)
    return family
