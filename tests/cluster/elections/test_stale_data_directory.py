"""An older copy of one data directory still counted as in sync after all brokers were down.

It led, and the other replicas truncated acknowledged records.
"""

from __future__ import annotations

import io
import shutil
from itertools import takewhile
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.cluster.conftest import running_cluster

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cluster.conftest import Cluster


def produce(cluster: Cluster, value: bytes) -> None:
    with Producer(cluster.bootstrap) as producer:
        producer.send("t", value)


@pytest.mark.parametrize("is_rolled_back", [True, False])
def test_a_broker_leads_again_only_with_the_directory_that_it_left(
    tmp_path: Path, is_rolled_back: bool
) -> None:
    with running_cluster(tmp_path) as cluster:
        with Admin(cluster.bootstrap) as admin:  # no broker ever leaves the in-sync set
            admin.create_topic("t", replication_factor=3, config={"min_insync_replicas": 3})
        produce(cluster, b"old")
        first = cluster.topic("t").partitions[0].replicas[0]
        own, copy = tmp_path / str(first), tmp_path / "copy"
        cluster.stop(first)
        shutil.copytree(own, copy)
        cluster.start(first)
        cluster.wait_ready()
        produce(cluster, b"new")
        produce(cluster, b"newest")
        # Raft requires a voter to keep the entries that it has acknowledged. A commit without this
        # voter ensures that both others have them, so that only records depend on the rollback.
        cluster.stop(first)
        with Admin(cluster.bootstrap) as admin:
            admin.create_topic("barrier", replication_factor=1, if_not_exists=True)
        cluster.stop_all()
        if is_rolled_back:
            shutil.rmtree(own)
            copy.rename(own)

        log = io.StringIO()
        cluster.brokers[first] = EmbeddedBroker(cluster.config(first), log_stream=log)
        cluster.brokers[first].start()
        for each in {1, 2, 3} - {first}:
            cluster.start(each)
        cluster.wait_ready()
        produce(cluster, b"after")
        with Consumer(cluster.bootstrap, "t", start="earliest") as consumer:
            values = list(takewhile(b"after".__ne__, (each.value for each in consumer)))
        assert values == [b"old", b"new", b"newest"]
    assert ("came back with an older copy" in log.getvalue()) == is_rolled_back
