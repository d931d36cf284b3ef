"""Implicit and incremental fetch sessions give the results of a full read, for less work."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.fetch_wire import UnusualRequestError, fetch_wire
from streambus_broker.kafka.leader_hints import Endpoint
from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_broker.network.calls import Call
from streambus_client import Admin, Producer
from streambus_protocol import ApiKey, ProducerStamp, encode_batch, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.fetch import (
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    ForgottenTopic,
)
from tests.broker.conftest import NO_RETENTION_RUN_MS
from tests.broker.raw import RawClient
from tests.broker.requests.test_pipeline import Stage
from tests.support.kafka_client import KafkaClient
from tests.support.slices import sliced
from tests.support.waiting import wait_until
from tests.transactions.raw import RawProducer

VERSIONS = range(SUPPORTED_APIS[1].version_min, SUPPORTED_APIS[1].version_max + 1)
PLACES = [(topic, number) for topic in "tu" for number in range(3)]
T0, T1, T2 = PLACES[:3]


@pytest.fixture(scope="module")
def running():
    with EmbeddedBroker(
        kafka=True, fetch_session_partitions_max=200, retention_check_ms=NO_RETENTION_RUN_MS
    ) as embedded:
        yield embedded


@pytest.fixture
def writer(running):
    running.clear()
    with RawClient(running.address) as client:
        client.create_topic("t", 3)
        client.create_topic("u", 3)
        yield client
    node = running.broker.node
    wait_until(lambda: not node.consumer_sessions.sessions)
    assert not node.consumer_sessions.partition_count
    assert not node.waits.sessions
    assert not node.server.unexpected_errors


class Reader(KafkaClient):
    """Fetches by ``{(topic, partition): offset}``, in an incremental session if ``epoch`` is 0."""

    def __init__(self, running, epoch, version=16):
        super().__init__(running.kafka_address)
        self.ids = {name: each.topic_id for name, each in running.broker.node.state.topics.items()}
        self.id, self.epoch, self.version, self.error = 0, epoch, version, 0

    def request(self, offsets, forgotten=(), **fields):
        topics = tuple(
            FetchTopic(topic, self.ids[topic], (FetchPartition(number, -1, offset, -1, -1, 9999),))
            for (topic, number), offset in offsets.items()
        )
        gone = tuple(ForgottenTopic(topic, self.ids[topic], (n,)) for topic, n in forgotten)
        return FetchRequest(
            session_id=self.id, session_epoch=self.epoch, topics=topics, forgotten_topics_data=gone,
            **fields,
        )  # fmt: skip

    def results(self):
        response, names = self.receive(), {key: name for name, key in self.ids.items()}
        self.id, self.error = response.session_id, response.error_code
        self.epoch = self.epoch + 1 if self.id else min(self.epoch, 0)
        return {
            (topic.topic or names[bytes(topic.topic_id)], one.partition_index): one
            for topic in response.responses
            for one in topic.partitions
        }

    def poll(self, offsets, forgotten=(), **fields):
        self.send(self.request(offsets, forgotten, **fields), self.version)
        return self.results()


def values(result):
    return [value for batch in kafka.iterate_records(result.records) for value in batch.values]


@pytest.mark.parametrize("version", sliced(ci=[min(VERSIONS), max(VERSIONS)], full=VERSIONS))
def test_sessions_agree_with_full_reads(running, writer, version):
    rng, logs = random.Random(version), running.broker.node.logs
    offsets, seen, fields = {}, {}, {"isolation_level": version % 2}
    batch = kafka.encode_record_batch([b"k" * 99], base_timestamp_ms=1)
    with (
        Reader(running, -1, version) as implicit,
        Reader(running, 0, version) as incremental,
        Reader(running, -1, version) as general,
    ):
        for _ in range(25):
            topic, number = rng.choice(PLACES)
            if rng.randrange(2):
                writer.produce(topic, b"native", partition=number)
            else:
                general.produce(topic, batch, acks=1)
            before, offsets = offsets, {}
            for place in rng.sample(PLACES, rng.choice([1, 5, 6, 6, 6])):
                end = logs[place].next_offset
                offsets[place] = rng.choice([end, before.get(place, 0), rng.randint(0, end + 1)])
            expected = general.poll(offsets | {("t", 99): 0}, **fields)  # gets no session
            del expected["t", 99]
            assert implicit.poll(offsets, **fields) == expected
            if version >= 7:
                moved = {place: at for place, at in offsets.items() if before.get(place) != at}
                seen = {p: one._replace(records=b"") for p, one in seen.items() if p in offsets}
                seen |= incremental.poll(moved, before.keys() - offsets, **fields)
                assert seen == expected
        assert len(running.broker.node.consumer_sessions.sessions) == 1 + (version >= 7)


@pytest.mark.parametrize("session_epoch", [-1, 0])
def test_last_fetched_epoch_ends_the_session_only_on_divergence(running, writer, session_epoch):
    writer.produce("t", b"a", partition=0)
    writer.produce("t", b"b", partition=0)
    node = running.broker.node
    epoch = node.state.topics["t"].partitions[0].leader_epoch
    assert epoch > 0
    with Reader(running, session_epoch) as reader:

        def fetch(offset):
            position = FetchPartition(0, epoch, offset, epoch, -1, 9999)
            topic = FetchTopic("t", reader.ids["t"], (position,))
            reader.send(reader.request({})._replace(topics=(topic,)), reader.version)
            return reader.results()

        assert values(fetch(1)[T0]) == [b"b"]
        assert len(node.consumer_sessions.sessions) == 1
        beyond = fetch(5) or fetch(5)  # an incremental request is first told to start over
        assert beyond[T0].diverging_epoch == (epoch, 2)


def test_incremental_response_has_only_the_changed_partition(running, writer):
    with Reader(running, 0) as reader:
        assert list(reader.poll(dict.fromkeys(PLACES, 0))) == PLACES
        assert reader.poll({}, max_wait_ms=5, min_bytes=1) == {}
        reader.send(reader.request({}, max_wait_ms=30_000, min_bytes=1), 16)
        wait_until(lambda: running.broker.node.waits.count)
        writer.produce("t", b"new", partition=2)
        assert {place: values(one) for place, one in reader.results().items()} == {T2: [b"new"]}
        assert reader.poll({T2: 1}) == {}


def test_sessions_that_are_woken_together_keep_their_own_isolation(running, writer, monkeypatch):
    node, both = running.broker.node, {T0: 0, T1: 0}
    now_s = node.steady_s()
    for owner in (node, node.server.scheduler):  # a turn that ends would postpone a session's read
        monkeypatch.setattr(owner, "steady_s", lambda: now_s)
    with Reader(running, -1) as dirty, Reader(running, -1, 11) as committed:
        writer.produce("t", b"old")
        assert not RawProducer(writer).begin().send("t", b"open").error
        large = random.Random(1).randbytes(999)
        for count in (1, 2):  # equal requests, of which the second finds more
            limits = {"max_wait_ms": 30_000, "min_bytes": 999 * count, "max_bytes": 99_999}
            for level, reader in enumerate((dirty, committed)):
                reader.send(reader.request(both, isolation_level=level, **limits), reader.version)
            wait_until(lambda: node.waits.count == 2)
            writer.produce("t", large, partition=1)
            assert [*map(values, dirty.results().values())] == [[b"old", b"open"], [large] * count]
            assert [*map(values, committed.results().values())] == [[b"old"], [large] * count]


def test_rotated_full_request_decodes_only_the_moved_partition(running, writer):
    with Reader(running, -1) as reader:
        writer.produce("t", b"v")
        reader.poll(dict.fromkeys(PLACES, 0))
        [session] = running.broker.node.consumer_sessions.sessions
        before = {entry: entry.wanted for entry in session.entries}
        assert len(reader.poll(dict.fromkeys(PLACES[2:] + PLACES[:2], 0) | {T0: 1})) == 6
        assert [e.wanted[:2] for e in session.entries if e.wanted is not before[e]] == [T0]
        assert not session.due


def test_equal_positions_of_two_topics_are_not_taken_for_a_rotation(running, writer):
    writer.produce("u", b"v", partition=1)
    with Reader(running, -1) as reader:
        reader.poll({T0: 0, T1: 0, ("u", 2): 0})
        assert values(reader.poll({T0: 0, ("u", 1): 0, ("u", 2): 0})["u", 1]) == [b"v"]


def test_sessionless_fetch_follows_the_order_of_each_request(running, writer):
    rng = random.Random(74)
    for topic, number in PLACES:
        writer.produce(topic, b"v", partition=number)
    with Reader(running, -1) as reader:
        for order in [PLACES, PLACES] + [rng.sample(PLACES, 6) for _ in range(20)]:
            found = reader.poll(dict.fromkeys(order, 0), max_bytes=1)
            assert list(found) == order
            assert [place for place in order if found[place].records] == order[:1]


def test_the_brokers_own_limit_starves_no_partition_of_a_sessionless_fetch():
    with EmbeddedBroker(fetch_bytes_max=1024) as broker, RawClient(broker.address) as writer:
        writer.create_topic("t", 3)
        for number in range(3):
            writer.produce("t", random.Random(1).randbytes(900), partition=number)
        with Reader(broker, -1) as reader:
            polls = [reader.poll(dict.fromkeys(PLACES[:3], 0)) for _ in range(6)]
    assert [p for found in polls for p in found if found[p].records] == PLACES[:3] * 2


@pytest.mark.parametrize("epoch", [-1, 0])
def test_only_the_first_batch_may_exceed_its_partitions_limit(running, writer, epoch):
    for number, size in enumerate([20_000, 20_000, 10]):
        writer.produce("t", random.Random(1).randbytes(size), partition=number)
    with Reader(running, epoch) as reader:
        found = reader.poll(dict.fromkeys(PLACES[:3], 0))
    assert [place for place in found if found[place].records] == [T0, T2]


def test_wrong_epoch_is_refused_and_the_session_goes_on(running, writer):
    with Reader(running, 0) as reader:
        reader.poll({T0: 0})
        wrong = reader.request({})._replace(session_epoch=7)
        assert reader.ask(wrong, 16).error_code == Code.INVALID_FETCH_SESSION_EPOCH
        writer.produce("t", b"v")
        assert values(reader.poll({})[T0]) == [b"v"]


def test_partitions_take_turns_in_small_responses(running, writer):
    for topic, number in PLACES * 3:
        writer.produce(topic, b"v", partition=number)
    offsets, order = dict.fromkeys(PLACES, 0), []
    with Reader(running, 0) as reader:
        for _ in range(18):
            [place] = [p for p, one in reader.poll(offsets, max_bytes=1).items() if one.records]
            offsets[place] += 1
            order.append(place)
    assert order == PLACES * 3


@pytest.mark.parametrize("commits", [True, False])
def test_end_of_a_transaction_reaches_an_idle_session(running, writer, commits):
    log = running.broker.node.logs[T0]
    with Reader(running, 0) as reader, Producer(running.address) as producer:
        with suppress(InterruptedError), producer.transaction() as transaction:
            for _ in range(3):  # a full batch leaves before the transaction ends
                transaction.send("t", b"a" * 600_000, partition=0)
            wait_until(lambda: log.transactions.open)
            assert not reader.poll({T0: 0}, isolation_level=1)[T0].records
            if not commits:
                raise InterruptedError
        wait_until(lambda: log.stable_offset)
        result = reader.poll({}, isolation_level=1)[T0]
        assert result.records
        assert (b"a" * 600_000 in values(result)) == commits
    assert writer.fetch("t", 0).high_watermark == result.last_stable_offset


@pytest.mark.usefixtures("writer")
@pytest.mark.parametrize("cause", ["id", "rules", "recreated"])
def test_invalid_session_makes_the_client_start_again(running, cause):
    with Reader(running, 0) as reader, Admin(running.address) as admin:
        reader.poll({T0: 0})
        reader.id += cause == "id"
        if cause == "recreated":
            admin.delete_topic("t")
            admin.create_topic("t", partitions=1)
        if cause == "rules":
            running.broker.pipeline.set_authorizer(Stage("authorise"))
        try:
            assert (reader.poll({}), reader.error) == ({}, Code.FETCH_SESSION_ID_NOT_FOUND)
            code = {"rules": Code.INVALID_REQUEST, "recreated": Code.UNKNOWN_TOPIC_ID}.get(cause, 0)
            assert reader.poll({T0: 0})[T0].error_code == code
            assert bool(reader.id) == (not code)
        finally:
            running.broker.pipeline.set_authorizer(None)


def test_full_cache_declines_sessions_and_still_serves(running, writer):
    writer.create_topic("wide", 150)
    offsets = {("wide", number): 0 for number in range(150)}
    with Reader(running, 0) as first, Reader(running, 0) as second:
        assert first.poll(offsets) == second.poll(offsets)
        assert (bool(first.id), second.id) == (True, 0)
        [unused] = running.broker.node.consumer_sessions.sessions
        unused.used_s -= 121
        wait_until(lambda: second.poll(offsets) and second.id)
        assert (first.poll({}), first.error) == ({}, Code.FETCH_SESSION_ID_NOT_FOUND)


@pytest.mark.parametrize("version", VERSIONS)
def test_truncated_request_is_never_split_into_partial_partitions(version):
    topics = (FetchTopic("t", b"i" * 16, (FetchPartition(1), FetchPartition(2))),)
    body, wire = kafka.encode_message(FetchRequest(topics=topics), version), fetch_wire(version)
    body = wire.tags + body  # the end of the header
    _, [(*_, block)], rest = wire.split(body, 0, 3)
    assert [number for number, _ in wire.rows(block)] == [1, 2]
    for size in range(len(body) - len(rest)):
        with pytest.raises(UnusualRequestError):
            wire.split(body[:size], 0, 3)


@pytest.mark.parametrize("version", [4, 11, 18])
def test_full_requests_may_reorder_replace_and_repeat_partitions(running, writer, version):
    rng, numbers = random.Random(version), list(range(8))
    writer.create_topic("wide", 12)
    for number in range(12):
        writer.produce("wide", b"%d" % number, partition=number)
    with Reader(running, -1, version) as reader:
        for _ in range(100):
            others = rng.sample(range(12), rng.randint(1, 12))
            numbers = rng.choice([numbers, numbers[1:] + numbers[:1], others])
            named = numbers + numbers[: rng.random() < 0.1]
            rows = [FetchPartition(n, -1, int(rng.random() < 0.8), -1, -1, 9999) for n in named]
            cut = rng.choice([0, rng.randrange(len(rows))])
            runs = [tuple(run) for run in (rows[:cut], rows[cut:]) if run]
            topics = tuple(FetchTopic("wide", reader.ids["wide"], run) for run in runs)
            response = reader.ask(FetchRequest(topics=topics), version)
            results = [one for topic in response.responses for one in topic.partitions]
            assert [(one.partition_index, values(one)) for one in results] == [
                (row.partition, [b"%d" % row.partition][row.fetch_offset :]) for row in rows
            ]
            cached = running.broker.node.consumer_sessions.partition_count
            assert cached == (len(numbers) if named == numbers else 0)


def test_new_leader_is_encoded_as_the_general_codec_reads_it():
    wire, endpoint = fetch_wire(16), Endpoint(2, "host", 9092, None)
    pieces = (
        wire.encode_length(1), bytes(16), wire.encode_length(1),
        wire.partition(0, 6, -1, -1, -1, False, -1),
        wire.encode_length(0), wire.leader_tags((2, 7)), wire.tags, wire.endpoint_tags([endpoint]),
    )  # fmt: skip
    call = Call(None, ApiKey.FETCH, 16, 1, b"", wire.encode_frame)
    call.throttle_ms = 20
    frame = call.finish((3, b"".join(pieces)))
    response = kafka.decode_response(FetchResponse, frame[4:], 16).message
    assert response.responses[0].partitions[0].current_leader == (2, 7)
    assert (response.throttle_time_ms, response.node_endpoints) == (20, (endpoint,))


def test_restoring_gives_the_original_batches_up_to_a_native_one():
    batch = kafka.encode_record_batch(
        [b"a" * 99, b"b"], base_timestamp_ms=5, timestamp_deltas=[0, 9], offset_deltas=[0, 3],
        codec=1, producer=ProducerStamp(11, 12, 13), base_offset=14, leader_epoch=15,
    )  # fmt: skip
    stored = kafka.wrap_record_batch(batch)
    for behind in (b"", stored[:-1], encode_batch([b"n" * 50], base_timestamp_ms=1)):
        pieces = []
        assert kafka.restore_record_batches(stored * 2 + behind, 0, pieces) == 2 * len(stored)
        assert b"".join(pieces) == batch * 2


def test_mostly_idle_full_fetches_are_paced():
    with EmbeddedBroker(kafka=True) as broker, RawClient(broker.address) as writer:
        writer.create_topic("t", 300)
        node, idle = broker.broker.node, {("t", number): 0 for number in range(300)}
        with Reader(broker, -1) as reader:
            reader.poll(idle)
            [session] = node.consumer_sessions.sessions
            writer.produce("t", b"small")
            reader.poll(idle)
            assert session.paced_until_s > session.used_s

            writer.produce("t", bytes(20_000))
            session.paced_until_s += 3600  # only the request's deadline ends it
            assert reader.poll(idle | {T0: 1}, max_wait_ms=50, min_bytes=1)[T0].records
            assert node.loop.time() - session.used_s > 0.04
            assert not session.paced_until_s, "the records outweigh the idle partitions"

            session.paced_until_s = session.used_s + 3600
            reader.socket.settimeout(20)
            assert reader.poll(idle, max_wait_ms=30_000, min_bytes=1)[T0].records, "it is behind"
