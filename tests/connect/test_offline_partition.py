"""A sink that starts while a partition is offline writes the others, and that one later."""

import msgspec
import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import TopicPartition
from streambus_connect._rows.tables import TableId
from streambus_connect._runtime.checkpoints import checkpoint_topic
from streambus_connect._runtime.markers import MARKER_TOPIC, Marker, MarkerReader, marker_topics
from tests.connect.events import SINK, Events, numbers
from tests.connect.pipeline import Pipeline
from tests.connect.test_sink_runtime import ORDERED
from tests.support.waiting import wait_until


def test_a_restarted_sink_does_not_wait_for_an_offline_partition(tmp_path):
    events = Events(tmp_path)
    with EmbeddedBroker() as first, Pipeline(first, tmp_path) as pipeline:
        admin, sink = pipeline.admin, pipeline.sink(type=SINK, path=events.path, topics=["two"])
        admin.create_topic("two", partitions=2, replication_factor=1)
        for number in (0, 1):
            pipeline.produce("two", numbers(number, number + 1), partition=number)
        running = pipeline.start(sink)
        running.wait_for_records(2)
        running.stop()
        for number in (0, 1):
            pipeline.produce("two", numbers(number + 2, number + 3), partition=number)
        second = {"node_id": 2, "join": first.address, "data_dir": str(tmp_path / "second")}
        with EmbeddedBroker(**second):
            wait_until(lambda: len(first.broker.node.state.live_brokers) == 2)
            admin.reassign({TopicPartition("two", 1): (2,)})
            wait_until(lambda: admin.describe_topic("two").partitions[1].replicas == (2,))
        wait_until(lambda: first.broker.node.state.topics["two"].partitions[1].leader < 0)
        running = pipeline.start(sink)
        running.wait_for_records(1)
        with EmbeddedBroker(**second):
            running.wait_for_records(2)
            running.stop()
    assert sorted(events.values()) == numbers(4)


@pytest.mark.parametrize("offline", [MARKER_TOPIC, marker_topics("shop.t")[0]])
def test_an_offline_marker_topic_may_hide_a_second_source(offline, tmp_path):
    with EmbeddedBroker() as first, Pipeline(first, tmp_path) as pipeline:
        admin = pipeline.admin
        for name, place in (("east", marker_topics("shop.t")[1]), ("west", offline)):
            admin.create_topic(place, partitions=1, replication_factor=1)
            marker = Marker(connector=name, topic="shop.t", table=TableId("a", "b", "c"))
            pipeline.producer.send(place, msgspec.json.encode(marker), key=f"{name}/shop.t")
        second = {"node_id": 2, "join": first.address, "data_dir": str(tmp_path / "second")}
        with EmbeddedBroker(**second):
            wait_until(lambda: len(first.broker.node.state.live_brokers) == 2)
            admin.reassign({TopicPartition(offline, 0): (2,)})
            wait_until(lambda: admin.describe_topic(offline).partitions[0].replicas == (2,))
        wait_until(lambda: first.broker.node.state.topics[offline].partitions[0].leader < 0)
        sink = pipeline.sink(type="delta", path="lake", mode="cdc", topics=["shop.t"])
        reader = MarkerReader(pipeline.task(sink))
        reader.refresh()
        assert [each.connector for each in reader.by_topic["shop.t"]] == ["east"]
        assert reader.unread("shop.t").problem == f"{offline} is unavailable"
        with EmbeddedBroker(**second):
            wait_until(reader.refresh)
            assert (len(reader.by_topic["shop.t"]), reader.unread("shop.t")) == (2, None)


def test_an_offline_partition_pauses_only_its_own_merged_topic(tmp_path):
    events = Events(tmp_path)
    with EmbeddedBroker() as first, Pipeline(first, tmp_path) as pipeline:
        admin, sink = pipeline.admin, pipeline.sink(type=ORDERED, path=events.path, topics=["t*"])
        for topic in ("t", "two"):
            admin.create_topic(topic, partitions=2, replication_factor=1)
        pipeline.produce("two", [b"0"], partition=1)
        (running := pipeline.start(sink)).wait_for_records(1)
        running.stop()
        pipeline.produce("two", [b"2"], partition=1)
        second = {"node_id": 2, "join": first.address, "data_dir": str(tmp_path / "second")}
        with EmbeddedBroker(**second):
            wait_until(lambda: len(first.broker.node.state.live_brokers) == 2)
            admin.reassign({TopicPartition("two", 1): (2,)})
            wait_until(lambda: admin.describe_topic("two").partitions[1].replicas == (2,))
        wait_until(lambda: first.broker.node.state.topics["two"].partitions[1].leader < 0)
        pipeline.produce("two", [b"3"], partition=0)
        pipeline.produce("t", [b"1"])
        (running := pipeline.start(sink)).wait_for_records(1)
        assert running.wait(lambda: running.status.tables)[0].reason == "partition_unavailable"
        with EmbeddedBroker(**second):
            running.wait_for_records(3)
            running.wait(lambda: running.status.is_healthy)
            running.stop()
    assert events.values() == numbers(4)


@pytest.mark.parametrize("kind", [SINK, ORDERED, "tests.connect.faulty_plugins:DiscardingSink"])
def test_a_new_sink_does_not_wait_for_an_offline_partition(kind, tmp_path):
    events = Events(tmp_path)
    settings = {"path": events.path} if kind in (SINK, ORDERED) else {}
    with EmbeddedBroker() as first, Pipeline(first, tmp_path) as pipeline:
        admin, start = pipeline.admin, {"two": {"1": 1}}
        sink = pipeline.sink(type=kind, topics=["t*"], initial_position=start, **settings)
        for topic in ("t", "two"):
            admin.create_topic(topic, partitions=2, replication_factor=1)
        pipeline.produce("t", [b"0"])
        pipeline.produce("two", [b"1"], partition=0)
        pipeline.produce("two", [b"9", b"2"], partition=1)
        second = {"node_id": 2, "join": first.address, "data_dir": str(tmp_path / "second")}
        admin.reset_group("other", {})  # one broker of two could not create the internal topics
        admin.create_topic(
            checkpoint_topic("out"), partitions=1, config={"cleanup_policy": "compact"}
        )
        with EmbeddedBroker(**second):
            wait_until(lambda: len(first.broker.node.state.live_brokers) == 2)
            admin.reassign({TopicPartition("two", 1): (2,)})
            wait_until(lambda: admin.describe_topic("two").partitions[1].replicas == (2,))
        wait_until(lambda: first.broker.node.state.topics["two"].partitions[1].leader < 0)
        (running := pipeline.start(sink)).wait_for_records(1 if kind == ORDERED else 2)
        running.wait(lambda: not running.status.is_healthy)
        with EmbeddedBroker(**second):
            running.wait_for_records(3)
            running.wait(lambda: not running.status.tables)
            running.stop()
    assert not settings or sorted(events.values()) == numbers(3)
