"""The broker gives a repeated Kafka request the same response as a new request."""

from __future__ import annotations

import random
import time
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_client import Admin, Producer
from streambus_protocol import Codec, ProducerStamp, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from streambus_protocol.kafka.messages.init_producer_id import InitProducerIdRequest
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from tests.broker.requests.test_pipeline import Stage
from tests.support.kafka_client import KafkaClient
from tests.support.seeds import chosen_seed
from tests.support.slices import sliced
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

NOW_MS = time.time_ns() // 1_000_000
PRODUCE, FETCH = (
    range(SUPPORTED_APIS[key].version_min, SUPPORTED_APIS[key].version_max + 1) for key in (0, 1)
)


class Setup:
    """A broker with the topic ``t``, and a client that stays connected."""

    def __init__(self, embedded: EmbeddedBroker, admin: Admin, client: KafkaClient) -> None:
        assert embedded.broker is not None
        self.broker, self.admin, self.client = embedded.broker, admin, client
        self.embedded = embedded
        self._changes = count(1)

    def unlike_any(self, request: Any) -> Any:
        """An equivalent request that takes the general way."""
        if isinstance(request, FetchRequest):
            return request._replace(topics=request.topics * 2)
        return request._replace(timeout_ms=request.timeout_ms - next(self._changes))

    def producing(self, records: bytes, topic: str = "t", acks: int = 1) -> ProduceRequest:
        data = (PartitionProduceData(0, records),)
        return ProduceRequest(None, acks, 30_000, (TopicProduceData(topic, self._id(topic), data),))

    def fetching(self, offset: int, isolation: int = 0, wait_ms: int = 0) -> FetchRequest:
        wanted = (FetchPartition(0, fetch_offset=offset, partition_max_bytes=400),)
        topics = (FetchTopic("t", self._id("t"), wanted),)
        return FetchRequest(
            max_wait_ms=wait_ms, min_bytes=1, isolation_level=isolation, topics=topics
        )

    def _id(self, topic: str) -> bytes:
        return self.broker.node.state.topics[topic].topic_id


@pytest.fixture(scope="module")
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as embedded:
        yield embedded


@pytest.fixture
def setup(running: EmbeddedBroker) -> Iterator[Setup]:
    running.clear()
    with Admin(running.address) as admin, KafkaClient(str(running.kafka_address)) as client:
        admin.create_topic("t", partitions=1)
        yield Setup(running, admin, client)


@pytest.fixture(scope="module")
def other(running: EmbeddedBroker) -> Iterator[KafkaClient]:
    with KafkaClient(str(running.kafka_address)) as client:
        yield client


@pytest.fixture
def rng() -> random.Random:
    seed = chosen_seed()
    return random.Random(seed)


def batch(*values: bytes, **options: Any) -> bytes:
    return kafka.encode_record_batch(values or [b"v"], base_timestamp_ms=NOW_MS, **options)


def produced(response: Any) -> Any:
    return response.responses[0].partition_responses[0]


def fetched(response: Any) -> Any:
    return response.responses[0].partitions[0]


@pytest.mark.parametrize("version", sliced(ci=[min(PRODUCE), max(PRODUCE)], full=PRODUCE))
def test_good_and_bad_batches_have_the_same_outcome_when_repeated(
    setup: Setup, other: KafkaClient, rng: random.Random, version: int
) -> None:
    setup.admin.create_topic("twin", partitions=1)
    producer_id = other.ask(InitProducerIdRequest(None), 4).producer_id
    acks = rng.choice([1, -1])
    for _ in range(30):
        values = [b"v" * rng.choice([0, 50, 70, 5_000, 9_000]) for _ in range(rng.randint(1, 3))]
        good = batch(*values, codec=rng.choice([Codec.NONE, Codec.LZ4]))
        stamped = batch(producer=ProducerStamp(producer_id, 0, rng.randrange(4)))
        odd = [good[:-1], good + good, good[:-1] + b"x", b"", batch(b"v" * 2_000_000)]
        records = rng.choice([good, good, stamped, rng.choice(odd)])
        again = setup.client.ask(setup.producing(records, acks=acks), version)
        first = other.ask(setup.unlike_any(setup.producing(records, "twin", acks)), version)
        assert str(produced(again)) == str(produced(first)).replace("twin", "t")
    assert [each[1:] for each in other.read("t")] == [each[1:] for each in other.read("twin")]


@pytest.mark.parametrize("version", sliced(ci=[min(FETCH), max(FETCH)], full=FETCH))
def test_repeated_fetches_are_answered_as_new_ones(
    setup: Setup, other: KafkaClient, rng: random.Random, version: int
) -> None:
    isolation, log = rng.randrange(2), setup.broker.node.logs["t", 0]
    with Producer(setup.embedded.address) as producer:
        for round_number in range(8):
            other.produce("t", batch(b"k" * rng.choice([1, 100, 20_000])), acks=1)
            end = producer.send("t", b"native").offset + 1
            if round_number == 5:
                with suppress(InterruptedError), producer.transaction() as transaction:
                    for _ in range(3):  # a full batch leaves before the transaction ends
                        transaction.send("t", b"a" * 600_000)
                    wait_until(lambda: log.transactions.open)
                    raise InterruptedError
                wait_until(lambda: not log.transactions.open)
                end = producer.send("t", b"behind it").offset + 1
            for offset in (rng.randrange(end), rng.randrange(end), end, end + 9, 0, -1):
                request = setup.fetching(offset, isolation)
                again = setup.client.ask(request, version)
                assert fetched(again) == fetched(other.ask(setup.unlike_any(request), version))


def test_a_waiting_fetch_and_its_produce_are_answered_in_order(setup: Setup) -> None:
    for offset in range(4):
        setup.client.send(setup.fetching(offset, wait_ms=30_000), 12)
        setup.client.send(setup.producing(batch(b"%d" % offset)), 9)
        records = fetched(setup.client.receive()).records
        assert kafka.decode_record_batch(records).values == [b"%d" % offset]
        assert produced(setup.client.receive()).base_offset == offset


def test_recreated_topic_is_not_reached_by_its_old_id(setup: Setup) -> None:
    asked = ((setup.producing(batch()), 13, produced), (setup.fetching(1), 13, fetched))
    for request, version, outcome in asked * 2:
        assert outcome(setup.client.ask(request, version)).error_code == 0
    setup.admin.delete_topic("t")
    setup.admin.create_topic("t", partitions=1)
    for request, version, outcome in asked:
        assert outcome(setup.client.ask(request, version)).error_code == Code.UNKNOWN_TOPIC_ID


def test_a_topic_that_has_become_compacted_names_the_records_without_keys(setup: Setup) -> None:
    for _ in range(2):
        assert setup.client.produce("t", batch()).error_code == 0
    setup.admin.alter_topic("t", config={"cleanup_policy": "compact"})
    assert [each.batch_index for each in setup.client.produce("t", batch()).record_errors] == [0]


def test_rule_change_applies_immediately(setup: Setup) -> None:
    for _ in range(2):
        assert setup.client.produce("t", batch()).error_code == 0
        assert setup.client.fetch("t", offset=1, wait_ms=0).error_code == 0
    setup.broker.pipeline.set_authorizer(Stage("authorise"))
    try:
        assert setup.client.produce("t", batch()).error_code == Code.INVALID_REQUEST
        assert setup.client.fetch("t", offset=1).error_code == Code.INVALID_REQUEST
    finally:
        setup.broker.pipeline.set_authorizer(None)
    assert setup.client.produce("t", batch()).base_offset == 2


def test_batch_after_the_request_is_not_read_as_its_records(setup: Setup) -> None:
    real, smuggled = batch(b"real"), batch(b"else")
    for behind in (real, smuggled):
        setup.client.ask(setup.producing(real), 8, len(behind).to_bytes(4) + behind)
    assert [each.values for each in setup.client.read("t")] == [[b"real"], [b"real"]]


@pytest.mark.parametrize("version", [3, 8, 10, PRODUCE[-1]])
def test_pipelined_requests_have_the_outcomes_of_separate_ones(
    setup: Setup, rng: random.Random, version: int
) -> None:
    producer_id = setup.client.ask(InitProducerIdRequest(None), 4).producer_id
    stamped = [batch(producer=ProducerStamp(producer_id, 0, at)) for at in range(3)]
    sent = [(PartitionProduceData(0, each),) for each in stamped]
    for _ in range(60):
        choices = [batch(), batch(), batch()[:-1], *stamped]
        partitions = rng.sample(range(9), rng.choice([0, 1, 1, 2]))  # the last does not exist
        sent.append(tuple(PartitionProduceData(at, rng.choice(choices)) for at in partitions))

    def requests(topic: str) -> list[ProduceRequest]:
        setup.admin.create_topic(topic, partitions=8)
        whole = setup.producing(b"", topic, acks=-1)
        [one] = whole.topic_data
        return [whole._replace(topic_data=(one._replace(partition_data=it),)) for it in sent]

    def outcomes(response: Any) -> list[Any]:
        return [each[:5] for each in response.responses[0].partition_responses]

    expected = [outcomes(setup.client.ask(each, version)) for each in requests("apart")]
    frames = [kafka.encode_request(each, version, at) for at, each in enumerate(requests("piped"))]
    stats = setup.broker.pipeline.stats["kafka_produce"]
    before, decoder, received = stats.requests, kafka.FrameDecoder(), []
    setup.client.socket.sendall(b"".join(frames))
    while len(received) < len(frames):
        data = setup.client.socket.recv(65536)
        assert data
        received += decoder.receive(data)
    found = [kafka.decode_response(kafka.APIS[0].response, each, version) for each in received]
    assert [(at, outcomes(each)) for at, each in found] == list(enumerate(expected))
    assert stats.requests - before == len(frames)
