"""State is found although compaction removes its record after the topic's end was listed."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from random import Random

import msgspec
import pytest

from streambus_client import Admin, TopicPartition
from streambus_connect._commands.session import Session
from streambus_connect._commands.statuses import read_reports
from streambus_connect._runtime.checkpoints import checkpoint_topic, stored_position
from streambus_connect._runtime.cluster import Cluster, retained_offsets
from streambus_connect._runtime.coverage import Coverage, Entry
from streambus_connect._runtime.markers import MARKER_TOPIC, stored_markers
from streambus_connect._runtime.progress import _begun_topics
from streambus_connect._runtime.record_sink import begun_partitions
from streambus_connect._runtime.status import STATUS_TOPIC, Status
from tests.connect.events import SINK, SOURCE
from tests.support.line import Line
from tests.support.waiting import wait_until

pytestmark = pytest.mark.streambus(retention_check_ms=50)
CONFIG = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}
INPUT = TopicPartition("t", 0)


class State:
    """A compacted topic with one key."""

    def __init__(self, pipeline, topic, key, value):
        self.pipeline = pipeline
        self.topic = topic
        self.key = key
        self.value = value
        pipeline.admin.create_topic(topic, partitions=1, config=CONFIG)
        self.write()

    def write(self):
        value = msgspec.json.encode(self.value)
        return self.pipeline.producer.send(self.topic, value, key=self.key).offset

    def replace(self):
        """Write the key again, and wait until its former record is removed."""
        offset = self.write()
        wait_until(lambda: self.pipeline.records(self.topic)[0].offset == offset, "the compaction")

    def late_admin(self):
        """An admin whose offsets of this topic are outdated when it returns them."""
        state = self

        class LateAdmin(Admin):
            def offsets(self, topic, **options):
                return self.outdated(topic, super().offsets(topic, **options))

            def describe_topic(self, topic):
                return self.outdated(topic, super().describe_topic(topic))

            def outdated(self, topic, found):
                if topic == state.topic:
                    state.replace()
                return found

        return self.pipeline.enter_context(LateAdmin(self.pipeline.address))


def late_task(state, file):
    task = state.pipeline.task(file)
    task.admin = state.late_admin()
    return task


@pytest.fixture
def source(pipeline):
    return pipeline.source(type=SOURCE, path="events.db")


@pytest.fixture
def sink(pipeline):
    return pipeline.sink(type=SINK, path="events.db", topics=["t"])


def test_source_position(pipeline, source):
    checkpoint = {"version": 1, "position": 7, "type": "RowSource"}
    task = late_task(State(pipeline, checkpoint_topic("in"), b"checkpoint", checkpoint), source)
    assert stored_position(task) == 7
    assert stored_position(task) == 7  # from now on, a missing checkpoint would be a gap


def test_snapshot_marker(pipeline, source):
    marker = {"connector": "in", "topic": "t", "table": ["in", "public", "t"]}
    task = late_task(State(pipeline, MARKER_TOPIC, b"in/t", marker), source)
    assert list(stored_markers(task, MARKER_TOPIC)) == ["t"]


def test_known_gap_of_a_sink(pipeline, sink):
    entry = Entry(missed="history")
    task = late_task(State(pipeline, checkpoint_topic("out"), b"coverage/t/0", entry), sink)
    coverage = Coverage(task, pipeline.producer)
    coverage.load([INPUT])
    assert coverage.entries == {INPUT: entry}


def test_begun_partitions_of_a_sink(pipeline, sink):
    task = late_task(State(pipeline, checkpoint_topic("out"), b"t/0", {}), sink)
    assert begun_partitions(task, [INPUT]) == {INPUT}


def test_begun_topics_of_a_sink(pipeline, sink):
    task = late_task(State(pipeline, checkpoint_topic("out"), b"t/0", {}), sink)
    assert _begun_topics(task) == {"t"}


def test_status(pipeline, source):
    status = Status(name="in", kind="source", state="running")
    state = State(pipeline, STATUS_TOPIC, b"in/host/0", status)
    with Session(str(source), [], pipeline.address, 30) as session:
        session.admin = state.late_admin()
        assert read_reports(session, *session.sections) == [status]


def test_read_waits_for_no_transaction_that_began_after_its_range(pipeline):
    state = State(pipeline, "state", b"key", 0)

    def open_transaction(stack, key, end):
        producer = stack.enter_context(pipeline.cluster.producer())
        transaction = stack.enter_context(producer.transaction())
        transaction.send(state.topic, b"value", key=key)
        transaction._client._flush(None)  # producers hold small transactions back
        wait_until(lambda: pipeline.admin.offsets(state.topic)[0].latest == end)

    with ThreadPoolExecutor() as pool, ExitStack() as first, ExitStack() as second:
        open_transaction(first, b"first", 2)
        batches = pipeline.cluster.read_compacted(retained_offsets(pipeline.admin, state.topic))
        open_transaction(second, b"second", 3)
        reading = pool.submit(list, batches)
        assert not wait([reading], timeout=2).done  # meanwhile, the consumer learns the log's end
        first.close()
        assert [key for each in reading.result(30) for key in each.keys] == [b"key", b"first"]


@pytest.mark.parametrize(("extra_records_min", "count"), [(3, 12), (9, 15)])
def test_read_that_a_writer_outruns_ends_at_its_limit(pipeline, extra_records_min, count):
    state = State(pipeline, "rows", b"key", 0)
    for _ in range(39):  # compaction removes these, so they do not raise the limit
        state.write()
    state.replace()
    random = Random(0)

    def write(count):
        for _ in range(count):
            pipeline.producer.send("rows", random.randbytes(800_000), key=random.randbytes(8))

    write(5)
    ranges = retained_offsets(pipeline.admin, "rows")
    offsets = []
    for batch in pipeline.cluster.read_compacted(ranges, extra_records_min=extra_records_min):
        offsets.extend(batch.offsets)
        assert len(offsets) - batch.record_count < count
        write(batch.record_count + 1)
    assert offsets[:count] == list(range(40, 40 + count))


def submit(producer):
    producer.submit("state", b"value", key=b"key")


def commit(producer):
    with producer.transaction() as transaction:
        transaction.send("state", b"value", key=b"key")


@pytest.mark.parametrize("write", [submit, commit])
def test_read_ends_although_the_topic_grows_during_every_round_trip(write):
    stopping = threading.Event()

    def keep_writing():
        while not stopping.wait(0.002):
            write(producer)

    with Line(rtt_ms=10) as line, line.broker(retention_check_ms=50) as address:
        cluster = Cluster(address)
        with cluster.admin() as admin, cluster.producer() as producer, ThreadPoolExecutor() as pool:
            admin.create_topic("state", partitions=1, config=CONFIG)
            commit(producer)
            writing = pool.submit(keep_writing)
            try:
                for _ in range(5):
                    batches = cluster.read_compacted(retained_offsets(admin, "state"))
                    assert {key for each in batches for key in each.keys} == {b"key"}
            finally:
                stopping.set()
            writing.result()
