"""Kafka's client quotas: the admin APIs, precedence, enforcement and storage."""

from __future__ import annotations

import os
import time

import pytest

from streambus_broker.controller import state_machine
from streambus_broker.controller.client_quotas import Entity, resolve
from streambus_broker.controller.commands import RegisterBroker, Restore
from streambus_broker.controller.state import ClusterState
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network.admission import ConnectionQuotas
from streambus_broker.requests.meters import BYTES_IN, Meters
from streambus_client import Admin, Producer
from streambus_client.errors import BrokerError
from streambus_protocol import ApiKey, ClientQuota, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import alter_client_quotas as alter
from streambus_protocol.kafka.messages import describe_client_quotas as describe
from streambus_protocol.kafka.messages.create_topics import CreatableTopic, CreateTopicsRequest
from streambus_protocol.kafka.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from streambus_protocol.kafka.messages.metadata import MetadataRequest
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

RATE = "producer_byte_rate"
EXACT, DEFAULT, ANY = range(3)
THIS_CLIENT = {"client-id": "streambus"}


class QuotaClient(KafkaClient):
    def alter(self, entity, *, validate_only=False, **limits):
        ops = tuple(alter.OpData(key, value or 0, value is None) for key, value in limits.items())
        entry = alter.RequestEntryData(tuple(map(alter.EntityData._make, entity.items())), ops)
        [result] = self.ask(alter.AlterClientQuotasRequest((entry,), validate_only), 1).entries
        return result.error_code

    def listed(self, *components, strict=False):
        wanted = tuple(map(describe.ComponentData._make, components))
        found = self.ask(describe.DescribeClientQuotasRequest(wanted, strict), 1)
        return found.error_code or [one.value for each in found.entries for one in each.values]


@pytest.fixture
def broker():
    with EmbeddedBroker(kafka=True) as running:
        yield running


@pytest.fixture
def client(broker):
    with QuotaClient(broker.kafka_address) as connected:
        yield connected


def ask_once(broker, request, version):
    """Use a new connection, which no earlier throttle has paused."""
    with KafkaClient(broker.kafka_address) as other:
        return other.ask(request, version)


def produce_request(acks=1):
    batch = kafka.encode_record_batch([bytes(20_000)], base_timestamp_ms=1_000)
    data = TopicProduceData("t", partition_data=(PartitionProduceData(0, batch),))
    return ProduceRequest(None, acks, 30_000, (data,))


def test_quotas_are_listed_by_filter_and_removed(client):
    entities = ({"user": "a"}, {"user": None}, {"user": "a", "client-id": "c"}, {"client-id": "c"})
    for value, entity in enumerate(entities, 1):
        assert client.alter(entity, producer_byte_rate=value) == 0
    assert client.alter({"user": "b"}, validate_only=True, producer_byte_rate=9) == 0
    assert client.listed() == [1, 2, 3, 4]
    assert client.listed(strict=True) == []
    assert client.listed(("user", EXACT, "a")) == [1, 3]
    assert client.listed(("user", ANY, None), strict=True) == [1, 2]
    assert client.listed(("user", DEFAULT, None)) == [2]
    assert client.listed(("user", ANY, None), ("ip", ANY, None)) == Code.INVALID_REQUEST
    assert client.listed(("user", EXACT, None)) == Code.INVALID_REQUEST
    assert client.listed(("group", ANY, None)) == Code.UNSUPPORTED_VERSION
    assert client.alter({"user": "a"}, producer_byte_rate=None, request_percentage=None) == 0
    assert client.listed() == [2, 3, 4]


def test_an_invalid_entry_changes_nothing(client):
    for entity in ({}, {"user": ""}, {"group": "g"}, {"ip": None}, {"ip": "::1", "user": "a"}):
        assert client.alter(entity, producer_byte_rate=1) == Code.INVALID_REQUEST
    for value in (0, -1, 1.5, 1e30, float("nan")):
        code = client.alter({"user": "a"}, request_percentage=250.5, producer_byte_rate=value)
        assert code == Code.INVALID_REQUEST
    assert client.listed() == []


def test_a_producer_quota_throttles_only_produce_requests_of_its_client(broker, client):
    client.create("t")
    client.alter({"client-id": "other"}, producer_byte_rate=10)
    assert client.ask(produce_request(), 9).throttle_time_ms == 0
    client.alter(THIS_CLIENT, producer_byte_rate=10)
    assert 1_900_000 < ask_once(broker, produce_request(), 9).throttle_time_ms < 2_100_000
    assert client.ask(MetadataRequest(()), 9).throttle_time_ms == 0
    client.send(produce_request(acks=0), 9)
    wait_until(lambda: broker.broker.node.server.quota_pauses == 2)


def test_a_consumer_over_its_quota_gets_no_records(broker, client):
    client.create("t")
    for _ in range(3):
        client.ask(produce_request(), 9)
    client.alter({"user": None}, consumer_byte_rate=10)
    wanted = FetchTopic("t", partitions=(FetchPartition(0, partition_max_bytes=1 << 20),))
    responses = [ask_once(broker, FetchRequest(topics=(wanted,)), 12) for _ in range(2)]
    assert all(each.throttle_time_ms > 1_000_000 for each in responses)
    assert [len(e.responses[0].partitions[0].records) // 20_000 for e in responses] == [1, 0]


def test_handler_time_throttles_for_at_most_a_second(broker, client):
    client.alter(THIS_CLIENT, request_percentage=1e-9)
    wait_until(lambda: 0 < ask_once(broker, MetadataRequest(()), 9).throttle_time_ms <= 1001)


def test_mutations_over_the_quota_are_refused(broker, client):
    def create(name, version):
        request = CreateTopicsRequest((CreatableTopic(name, 3, 1),), 30_000)
        response = ask_once(broker, request, version)
        return response.topics[0].error_code, round(response.throttle_time_ms / 1e6)

    client.alter({"user": "ANONYMOUS"}, controller_mutation_rate=0.001)
    assert create("a", 7) == (0, 3)
    assert create("b", 7) == (Code.THROTTLING_QUOTA_EXCEEDED, 3)
    assert create("b", 5) == (0, 6), "an old client is throttled instead"


def test_native_clients_manage_and_obey_client_quotas(broker, client):
    quota = ClientQuota({"client-id": "app"}, {RATE: "1000"})
    with Admin(broker.address) as admin, Producer(broker.address, client_id="app") as producer:
        admin.create_topic("t")
        for _ in range(3):  # opens the fast path
            producer.send("t", b"v")
        assert admin.alter_client_quotas([quota]) == [quota]
        with pytest.raises(BrokerError, match="not a number"):
            admin.alter_client_quotas([quota._replace(limits={RATE: "fast"})])
        began_s = time.monotonic()
        producer.send("t", os.urandom(10_500))
        producer.send("t", b"v")
        assert time.monotonic() - began_s >= 0.4
    assert client.listed() == [1000]


def test_the_most_specific_quota_applies():
    order = [
        ("u", "c"), ("u", ""), ("u", None), ("", "c"), ("", ""), ("", None), (None, "c"), (None, "")
    ]  # fmt: skip
    quotas = {Entity(*each): {RATE: rank} for rank, each in enumerate(order)}
    for rank, each in enumerate(order):
        assert resolve(quotas, RATE, "u", "c")[0] == rank
        del quotas[Entity(*each)]
    assert resolve(quotas, RATE, "u", "c") is None


@pytest.mark.parametrize(
    ("entity", "native", "throttled"),
    [
        (Entity(""), {}, ["uc", "ud"]),
        (Entity(None, ""), {}, ["uc", "vc"]),
        (Entity("", ""), {}, ["uc"]),
        (Entity("", ""), {"u": {BYTES_IN: 1}}, ["uc", "ud"]),
    ],
)
def test_clients_share_the_quota_of_their_entity(entity, native, throttled):
    meters = Meters(ClusterState(quotas=native, client_quotas={entity: {RATE: 1.0}}))
    found = {each: meters.for_client(*each, ApiKey.PRODUCE) for each in ("uc", "ud", "vc", "vd")}
    found["uc"].charge(BYTES_IN, 100, 0.0)
    assert [each for each, meter in found.items() if meter.throttle_time_ms(0.0)] == throttled


def test_connection_rates_apply_by_address():
    admission = ConnectionQuotas(1000, 1000, 1000)
    admission.set_rates({"": 1.0, "::1": 2.0})

    def admitted(address, now_s):
        admission.evict_idle(now_s)
        return [admission.try_admit(address, now_s) for _ in range(50)].count("")

    assert [admitted("127.0.0.1", 0), admitted("::1", 0), admitted("::1", 3)] == [10, 20, 6]


def test_quotas_survive_a_snapshot_and_a_restore():
    saved = ClusterState(client_quotas={Entity("", "c"): {"request_percentage": 0.5}})
    own = {Entity(ip="::1"): {"connection_creation_rate": 5.0}}
    state = ClusterState(client_quotas=own)
    state.adopt(state_machine.plan(state, RegisterBroker(1, b"i", b"s", "h", 1, None)))
    state.adopt(state_machine.plan(state, Restore(saved.encode())))
    loaded = ClusterState()
    loaded.load(state.encode())
    assert loaded.client_quotas == saved.client_quotas | own
