"""Dashboards for kafka_exporter add series up, so a cluster must report each series once."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from prometheus_client.parser import text_string_to_metric_families

from streambus_broker.http.metrics.broker import Metrics
from streambus_client import Admin, Producer
from tests.cluster.conftest import running_cluster
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster.conftest import Cluster


def values(cluster: Cluster, name: str, topic: str | None = None) -> list[float]:
    """The values of one metric at all running brokers."""
    pages = (asyncio.run(Metrics(cluster.broker(each)).render("kafka")) for each in cluster.brokers)
    return sorted(
        sample.value
        for page in pages
        for family in text_string_to_metric_families(page.decode())
        for sample in family.samples
        if sample.name == f"kafka_{name}" and sample.labels.get("topic") == topic
    )


def test_each_partition_is_reported_once(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        with Admin(cluster.bootstrap) as admin:
            admin.create_topic("t", partitions=2, replication_factor=3)
            admin.create_topic("single", partitions=1, replication_factor=1)
        with Producer(cluster.bootstrap) as producer:
            for partition in (0, 1, 1):
                producer.send("t", b"x", partition=partition)
        ends = "topic_partition_current_offset"
        wait_until(lambda: values(cluster, ends, "t") == [1, 2], "offsets")
        wait_until(lambda: values(cluster, "topic_partition_replicas", "t") == [3, 3], "replicas")
        wait_until(lambda: values(cluster, "topic_partitions", "t") == [2], "the count")
        wait_until(lambda: values(cluster, "brokers") == [3], "the brokers")

        cluster.stop(cluster.record("single")[0])
        wait_until(lambda: values(cluster, "topic_partition_leader", "single") == [-1], "offline")
        under = "topic_partition_under_replicated_partition"
        wait_until(lambda: values(cluster, under, "t") == [1, 1], "under-replicated")
