"""A short lease lapse made OffsetFetch fail with NOT_COORDINATOR, which librdkafka does not retry.

Its consumer stayed in the group and kept its partitions, but never fetched from them.
"""

import math
import threading
from contextlib import closing
from functools import partial

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Producer
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import find_coordinator, offset_fetch
from tests.cluster import test_kafka_clients as cluster_clients
from tests.cluster.conftest import running_cluster
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until

VERSIONS = (1, 7, 9)


def fetch_code(client, version):
    if version >= 8:
        groups = (offset_fetch.OffsetFetchRequestGroup("g", topics=None),)
        response = client.ask(offset_fetch.OffsetFetchRequest(groups=groups), version)
        return response.groups[0].error_code
    topics = (offset_fetch.OffsetFetchRequestTopic("t", (0,)),)
    response = client.ask(offset_fetch.OffsetFetchRequest("g", topics), version)
    return response.error_code or response.topics[0].partitions[0].error_code


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_librdkafka_reads_after_a_lapse_at_its_assignment(protocol):
    confluent_kafka = pytest.importorskip("confluent_kafka")
    with EmbeddedBroker(kafka=True) as broker:
        with connect(broker) as client:
            client.create("t")
        with Producer(broker.address) as producer:
            producer.send("t", b"value")
        node = broker.broker.node
        until_s = node.leads_until_s
        lapsed = threading.Event()

        def lapse():
            node.leads_until_s = node.steady_s()
            node.loop.call_later(0.3, setattr, node, "leads_until_s", until_s)
            lapsed.set()

        def on_assign(_consumer, partitions):
            if partitions and not lapsed.is_set():
                node.loop.call_soon_threadsafe(lapse)
                assert lapsed.wait(20)

        settings = {
            "bootstrap.servers": broker.kafka_address,
            "group.id": "g",
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
        }
        with closing(confluent_kafka.Consumer(settings)) as consumer:
            consumer.subscribe(["t"], on_assign=on_assign)
            [message] = consumer.consume(1, 60)
        assert lapsed.is_set()
        assert (message.error(), message.value()) == (None, b"value")


@pytest.mark.parametrize(
    ("expired_s", "code"), [(0, Code.COORDINATOR_LOAD_IN_PROGRESS), (6, Code.NOT_COORDINATOR)]
)
def test_only_a_long_lapse_redirects_the_client(expired_s, code):
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        node = broker.broker.node

        def fetch_without_lease(version):
            """Return None if the broker has renewed its lease meanwhile."""
            until_s = node.leads_until_s = node.steady_s() - expired_s
            found = fetch_code(client, version)
            return [found] if node.leads_until_s == until_s else None

        for version in VERSIONS:
            assert wait_until(partial(fetch_without_lease, version)) == [code]
        node.leads_until_s = math.inf


def test_another_broker_redirects_the_client(tmp_path):
    with running_cluster(tmp_path, broker_timeout_ms=60_000) as cluster:
        with cluster_clients.connect(cluster, 1) as client:
            request = find_coordinator.FindCoordinatorRequest("g")
            wait_until(lambda: not client.ask(request, 3).error_code)
        cluster.barrier()
        leader, _ = cluster.record(COORDINATION_TOPIC, coordination_partition("g"))
        with cluster_clients.connect(cluster, leader % 3 + 1) as client:
            assert {fetch_code(client, each) for each in VERSIONS} == {Code.NOT_COORDINATOR}
