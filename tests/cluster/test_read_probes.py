"""The probes with ``?for=reads`` keep an endpoint in a Service, and hold back rollouts."""

import os
import urllib.error
import urllib.request
from contextlib import ExitStack

import pytest

from streambus_client import Admin, Consumer, Producer
from tests.cluster.conftest import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

FULL = {"disk_free_bytes_min": 10**15}
READY, STARTED = "/health/ready?for=reads", "/health/started?for=reads"


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path, free_ports(3))
    yield cluster
    with ExitStack() as stack:
        for number in list(cluster.brokers):
            stack.callback(cluster.stop, number)


def start(cluster, *numbers, **settings):
    for number in numbers:
        cluster.start(number, cluster.config(number, http="127.0.0.1:0", **settings))


def passes(cluster, number, path):
    try:
        with urllib.request.urlopen(f"http://{cluster.broker(number).http_address}{path}"):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False


def wait_for(cluster, path, *numbers):
    wait_until(lambda: all(passes(cluster, each, path) for each in numbers), path, 60, pause_s=0.1)


@pytest.mark.timeout(180)
def test_a_full_broker_is_unready_only_while_others_serve_in_its_place(cluster):
    start(cluster, 1)
    assert not passes(cluster, 1, READY), "without a quorum, it serves nothing"
    assert not passes(cluster, 1, STARTED)
    start(cluster, 2, 3)
    wait_for(cluster, READY, 1, 2, 3)
    with Admin(cluster.bootstrap) as admin, Producer(cluster.bootstrap) as producer:
        admin.create_topic("orders", partitions=1)
        cluster.stop(3)
        producer.send("orders", b"tea")
    start(cluster, 3, **FULL)
    wait_for(cluster, STARTED, 3)
    assert not passes(cluster, 3, READY), "a rollout would stop one of the two replicas left"

    for number in (2, 1):
        cluster.stop(number)
        start(cluster, number, **FULL)
        wait_for(cluster, STARTED, number)
    wait_for(cluster, READY, 1, 2, 3)
    for path in ("/health/ready", "/health/started"):
        wait_until(lambda path=path: not any(passes(cluster, each, path) for each in (1, 2, 3)))
    with Consumer(cluster.addresses[2], "orders", start="earliest") as consumer:
        assert [each.value for each in consumer.poll(timeout=30)] == [b"tea"]


@pytest.mark.timeout(180)
def test_a_restarted_broker_is_unready_until_it_is_in_sync(cluster):
    start(cluster, 1, 2, 3)
    wait_for(cluster, READY, 1, 2, 3)
    with Admin(cluster.bootstrap) as admin, Producer(cluster.bootstrap) as producer:
        admin.create_topic("orders", partitions=1)
        admin.alter_cluster({"replication_throttle_bytes_per_s": "50KiB"})
        cluster.stop(3)
        for _ in range(12):
            producer.send("orders", os.urandom(500_000))
        start(cluster, 3)
        wait_for(cluster, "/health/ready", 3)
        assert [passes(cluster, each, READY) for each in (1, 2, 3)] == [True, True, False]
        admin.alter_cluster({"replication_throttle_bytes_per_s": None})
        wait_for(cluster, READY, 3)
        # Its own metadata, because the other brokers may apply the change a moment later.
        assert 3 in cluster.broker(3).node.state.topics["orders"].partitions[0].in_sync
