from contextlib import suppress

import pytest

from examples.connect.sqlite_plugins import RowSink
from streambus_client import RecordColumns, TopicPartition, dead_letter_origin
from streambus_connect import Position
from streambus_connect._failure_points import intercepted
from streambus_connect._runtime.positions import advanced, positions_after, verified_offsets
from streambus_connect.errors import InvalidRecordError
from tests.broker.matrices import diagonal
from tests.connect.events import SINK, Events, numbers
from tests.connect.lake.lakes import Lake
from tests.support.waiting import wait_until

pytestmark = pytest.mark.streambus(retention_check_ms=100)
FIRST = TopicPartition("t", 0)


class NamingSink(RowSink):
    def write(self, batches, old, new):
        records = [record for batch in batches for record in batch.records()]
        if invalid := {each[:3]: "NOT NULL" for each in records if each.value is None}:
            raise InvalidRecordError("tombstones", invalid)
        super().write(batches, old, new)


class OrderedSink(RowSink):
    record_order = "timestamp"


ORDERED = f"{__name__}:OrderedSink"
BOTH = pytest.mark.parametrize("start", [SINK, f"{__name__}:NamingSink"], indirect=True)


@pytest.fixture
def events(tmp_path):
    return Events(tmp_path)


@pytest.fixture(params=[SINK, ORDERED], ids=["by partition", "merged"])
def start(request, pipeline, events):
    def started(**settings):
        defaults = {"type": request.param, "path": events.path, "topics": ["t"]}
        return pipeline.start(pipeline.sink(**defaults | settings))

    return started


def drain(start, count):
    running = start()
    running.wait_for_records(count)
    running.stop()


def expire_all(pipeline):
    pipeline.admin.alter_topic("t", config={"retention_ms": 1})
    wait_until(lambda: all(each.earliest == each.latest for each in pipeline.admin.offsets("t")))
    pipeline.admin.alter_topic("t", config={"retention_ms": None})


def test_initial_position_applies_once_and_must_exist(pipeline, events, start):
    pipeline.produce("t", numbers(5), partition=0)
    assert "offset 9" in start(initial_position={"t": {"0": 9}}).wait_for("failed").error
    pipeline.admin.reset_group("connect-out", {FIRST: 1})
    drain(lambda: start(initial_position={"t": {"0": 3}}), 2)
    pipeline.produce("t", numbers(5, 6), partition=0)
    drain(lambda: start(initial_position={"t": {"0": 3}}), 1)
    assert events.values() == numbers(3, 6)


def test_fingerprint_is_a_stored_format():
    batch = RecordColumns("t", 0, [7], [1000], [b"k"], [b"v"], None)
    position = positions_after([batch])[FIRST]
    assert position == Position(8, 0x15B34AE3B94)
    assert verified_offsets(advanced(position, 20)) == range(7, 20)
    assert advanced(position, 2**23 + 7) == Position(2**23 + 7, 0)


@BOTH
def test_invalid_records_are_isolated(pipeline, events, start):
    invalid = [0, 17, 18, 49]
    values = [None if each in invalid else b"%d" % each for each in range(50)]
    pipeline.produce("t", values)
    running = start(dead_letters="dead")
    running.wait(lambda: events.execute("select next from positions") == [(50,)])
    assert events.values() == list(filter(None, values))
    origins = list(map(dead_letter_origin, pipeline.records("dead")))
    assert [each.offset for each in origins] == invalid
    assert all("NOT NULL" in each.error for each in origins)


@BOTH
def test_invalid_record_stops_the_sink_after_its_predecessors(pipeline, events, start):
    pipeline.produce("t", [*numbers(11), None, b"later"])
    for _ in range(2):
        assert "offset 11 of t[0]" in start().wait_for("failed").error
        assert events.values() == numbers(11)


def test_outage_before_the_first_write_skips_nothing(pipeline, events, start):
    pipeline.produce("t", numbers(10))
    events.execute("alter table events rename to hidden")
    running = start(dead_letters="dead")
    running.wait(lambda: running.task.failures > 2)
    events.execute("alter table hidden rename to events")
    running.wait_for_records(10)
    assert (events.values(), pipeline.values("dead")) == (numbers(10), [])
    running.wait(lambda: pipeline.admin.describe_group("connect-out").partitions[0].offset == 10)


@diagonal
@pytest.mark.parametrize("count", [3, 10, 30])
@pytest.mark.parametrize("is_running", [False, True])
def test_recreated_topic_stops_the_sink(pipeline, events, start, count, is_running):
    """snowflakedb/snowflake-kafka-connector#690."""
    pipeline.produce("t", numbers(10))
    running = start()
    running.wait_for_records(10)
    if not is_running:
        running.stop()
    pipeline.admin.delete_topic("t")
    pipeline.produce("t", numbers(100, 100 + count))
    error = (running if is_running else start()).wait_for("failed").error
    assert "re-created" in error
    assert "connect reset" in error
    assert events.values() == numbers(10)


def test_retention_of_unread_records_stops_the_sink(pipeline, start):
    pipeline.produce("t", numbers(10))
    drain(start, 10)
    pipeline.produce("t", numbers(5))
    expire_all(pipeline)
    assert "offsets 10 to 14 of t[0] were deleted" in start().wait_for("failed").error


def test_retention_during_an_outage_before_the_first_write_is_a_gap(pipeline, events, start):
    pipeline.produce("t", numbers(10))
    events.execute("alter table events rename to hidden")
    running = start()
    running.wait_for("retrying")
    running.stop()
    expire_all(pipeline)
    assert "connect reset" in start().wait_for("failed").error


def test_retention_of_markers_and_aborted_records_is_no_gap(pipeline, events, start):
    pipeline.admin.create_topic("t")
    with pipeline.producer.transaction() as transaction:
        transaction.send_many("t", numbers(10))
    with suppress(InterruptedError), pipeline.producer.transaction() as transaction:
        transaction.send_many("t", [bytes(500_000)] * 4)
        wait_until(lambda: pipeline.admin.offsets("t")[0].latest > 11)
        raise InterruptedError
    wait_until(lambda: not pipeline.admin.list_transactions())
    running, end = start(), pipeline.admin.offsets("t")[0].latest
    running.wait(lambda: events.execute("select next from positions") == [(end,)])
    running.stop()
    expire_all(pipeline)
    pipeline.produce("t", numbers(10, 12))
    drain(start, 2)
    assert events.values() == numbers(12)


def test_restored_destination_decides_over_the_groups_offsets(pipeline, events, start):
    pipeline.produce("t", numbers(5))
    drain(start, 5)
    [saved] = events.execute("select * from positions")
    pipeline.produce("t", numbers(5, 10))
    drain(start, 5)
    events.execute("delete from events where id > 5")
    events.execute(f"replace into positions values {saved}")
    drain(start, 5)
    assert events.values() == numbers(10)


def test_first_start_uses_the_groups_offset_and_says_so(pipeline, events, start):
    pipeline.produce("t", numbers(10))
    pipeline.admin.reset_group("connect-out", {FIRST: 6})
    running = start()
    running.wait_for_records(4)
    assert events.values() == numbers(6, 10)
    assert "offset 6" in running.status.warnings[0]


@pytest.mark.parametrize("start", [SINK], indirect=True)
def test_rebalance_keeps_buffered_records(pipeline, events, start):
    pipeline.admin.create_topic("t", partitions=4)
    pipeline.produce("t", numbers(100), numbers(100))
    first = start(flush_ms="1h")
    first.wait_for("running")
    second = start()
    second.wait_for_records(1)
    first.stop()
    second.wait(lambda: len(events.values()) >= 100)
    assert sorted(events.values(), key=int) == numbers(100)


def test_sink_with_buffered_records_recovers_without_waiting_for_its_flush(pipeline, events, start):
    pipeline.produce("t", numbers(10))
    running = start(flush_ms="1h")
    running.wait_for("running")

    def interrupt():  # as a lost coordinator does, without ending the attempt
        running.task.on_error(OSError("cut off"))
        return events.values()

    assert running.wait(interrupt) == numbers(10)
    running.wait_for("running")


def test_rival_writer_adds_nothing(pipeline, events, start):
    """apache/iceberg#16282."""
    rivals = [start(name=name, flush_ms=0) for name in ("one", "two")]
    for first in range(0, 200, 10):
        pipeline.produce("t", numbers(first, first + 10))
        rivals[0].wait(lambda count=first + 10: len(events.values()) >= count)
    for each in rivals:
        each.stop()
    assert events.values() == numbers(200)


def test_pattern_finds_new_topics_and_partitions_but_no_internal_ones(pipeline, events, start):
    pipeline.produce("_connect.status", [b"internal"])
    running = start(topics=["*"])
    pipeline.produce("t", [b"0"])
    running.wait_for_records(1)
    pipeline.admin.alter_topic("t", partitions=2)
    pipeline.produce("t", [b"1"], partition=1)
    running.wait_for_records(2)
    assert events.values() == numbers(2)


def test_compaction_and_a_deleted_group_are_no_gap(pipeline, events, start):
    """confluentinc/kafka-connect-hdfs#154: the sink waited for a compacted offset."""
    config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1, "segment_ms": 1}
    pipeline.admin.create_topic("t", config=config)
    pipeline.produce("t", numbers(3), numbers(3))
    drain(start, 3)
    pipeline.admin.delete_group("connect-out")
    for first in (3, 6):
        pipeline.produce("t", numbers(first, first + 3), numbers(3))
    wait_until(lambda: pipeline.values("t") == numbers(6, 9))
    drain(start, 3)
    assert events.values() == numbers(3) + numbers(6, 9)


@pytest.mark.parametrize("start", [ORDERED], indirect=True)
def test_tasks_keep_a_topics_order_through_added_partitions_and_failover(pipeline, events, start):
    sent = []

    def send(partitions, size_bytes=0):
        for partition in partitions:
            sent.append(b"%d" % len(sent))
            time_ms = 4 * 10**12 // 3 + len(sent)
            key = bytes(size_bytes)
            pipeline.producer.send(
                "t", sent[-1], key=key, partition=partition, timestamp_ms=time_ms
            )

    def is_done():
        group = pipeline.admin.describe_group("connect-out")
        return sum(each.offset or 0 for each in group.partitions) == len(sent)

    pipeline.admin.create_topic("t", partitions=3, config={"retention_ms": -1})
    send([2] * 12 + [1] * 8 + [0, 2, 1] * 3, 900_000)  # the waiting partitions are paused
    tasks = [start(), start()]
    for each in tasks:
        each.wait_for("running")
    pipeline.admin.alter_topic("t", partitions=5)
    for partitions in ([4], [3], [2, 4, 0, 3, 1] * 3):
        send(partitions)
        tasks[0].wait(is_done)
    other, owner = sorted(tasks, key=lambda each: each.status.records)
    owner.stop()
    send([4, 3, 2, 1, 0])
    other.wait(is_done)
    assert events.values() == sent


def test_only_replays_for_other_groups_are_skipped(pipeline, events, start):
    pipeline.admin.create_topic("t")
    for group, topic in [(b"connect-out", b"t"), (b"a", b"forwarded"), (b"b", b"t"), (b"c", None)]:
        headers = [("streambus.replay.group", group), ("streambus.replay.topic", topic)]
        pipeline.producer.send("t", group, headers=headers)
    start().wait(lambda: events.execute("select next from positions") == [(4,)])
    assert events.values() == [b"connect-out", b"a"]


@BOTH
def test_only_dead_letters_make_the_sink_unhealthy(pipeline, start):
    pipeline.produce("t", [None] * 10)
    running = start(dead_letters="dead")
    assert running.wait(lambda: running.status.tables)[0].reason == "all_refused"
    pipeline.produce("t", numbers(1))
    running.wait(lambda: running.status.is_healthy)


def test_dead_letters_between_valid_records_never_make_the_sink_unhealthy(pipeline, tmp_path):
    pipeline.admin.create_topic("t", partitions=1)
    running, states = pipeline.start(Lake(tmp_path, "jsonl", dead_letters="dead").file), []

    def observe(*_):
        states.append(running.task.report().tables)

    with intercepted(observe):
        pipeline.produce("t", [b"broken", b"{}"] * 12)
        running.wait_for_records(12)
    assert (set(states), running.status.dead_letters) == ({()}, 12)
