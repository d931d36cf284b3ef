"""One metrics page for all processes of a host: each series gets the label ``process``."""

from __future__ import annotations

import io
from collections import defaultdict
from typing import TYPE_CHECKING

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from prometheus_client.metrics_core import Metric

    from streambus_broker.network.steps import Steps
    from streambus_broker.telemetry.health import ProcessState


def merge_pages(pages: Mapping[int, bytes]) -> Steps[bytes]:
    """Merge the processes' pages. The text format needs each family once, and in one piece."""
    headers: dict[bytes, dict[bytes, bytes]] = defaultdict(dict)
    samples: dict[bytes, bytearray] = defaultdict(bytearray)
    for index, page in pages.items():
        family = b""
        for line in io.BytesIO(page):
            if line.startswith(b"#"):
                _, kind, family, *_ = line.split(maxsplit=3)
                headers[family][kind] = line
            elif b"{" in line:
                samples[family] += line.replace(b"{", b'{process="%d",' % index, 1)
            else:
                samples[family] += line.replace(b" ", b'{process="%d"} ' % index, 1)
            yield
    return b"".join(b"".join(lines.values()) + samples[name] for name, lines in headers.items())


def process_metrics(states: Iterable[ProcessState], answered: Collection[int]) -> list[Metric]:
    """The supervisor's view of the processes."""
    labels = ["process", "node_id"]
    up = GaugeMetricFamily("streambus_process_up", "1 if the process answered.", labels=labels)
    crashes = CounterMetricFamily(
        "streambus_process_crashes", "Times that the process ended unexpectedly.", labels=labels
    )
    for each in states:
        up.add_metric([str(each.process), str(each.node_id)], each.process in answered)
        crashes.add_metric([str(each.process), str(each.node_id)], each.crashes)
    return [up, crashes]
