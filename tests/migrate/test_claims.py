"""One process copies from Kafka at a time, and a proxy starts while the secondary is down."""

import os
from contextlib import ExitStack
from functools import partial

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncImporter, ClientError
from streambus_migrate import clusters
from streambus_migrate.copying.claims import Progress, find_stalled
from streambus_migrate.dual_write import dual_write
from streambus_migrate.errors import SourceLostError
from streambus_migrate.source import cluster
from tests.migrate.cluster import MigrationRunner, fill
from tests.migrate.teams import Command
from tests.migrate.test_proxy_switching import migration, producer_behind
from tests.migrate.test_releases import values
from tests.migrate.test_unplanned import create
from tests.migrate.test_whole_switch import CUTOVER, write
from tests.support.kafka_client import KafkaClient
from tests.support.line import Line
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


@pytest.mark.parametrize(
    ("before", "after", "stalled"),
    [
        ({"a": ("x", 1, True), "b": ("x", 1, False)}, {}, {"a", "b"}),
        ({"a": ("x", 1, True), "b": ("x", 1, True)}, {"b": ("x", 2, True)}, set()),  # busy
        ({"a": ("x", 1, True), "b": ("y", 1, True)}, {"b": ("y", 2, True)}, {"a"}),
        ({"a": ("x", 1, False)}, {"a": ("x", 1, True)}, set()),  # a record has just arrived
        ({"a": ("x", 1, True)}, {"a": ("y", 1, True)}, set()),  # another has just taken over
    ],
)
def test_only_a_copier_with_a_backlog_and_no_progress_is_replaced(before, after, stalled):
    observed = [
        {name: Progress(*x) for name, x in each.items()} for each in (before, before | after)
    ]
    assert find_stalled(*observed) == stalled


def test_records_are_fetched_once_and_a_proxy_replaces_a_killed_copier(tmp_path, target):
    def copy_a_megabyte():
        before, end = line.carried["down"], admin.offsets("a")[0].latest
        with KafkaClient(listen) as client:  # the broker closes a connection that stays silent
            for _ in range(10):
                fill(client, "a", 0, os.urandom(100_000))
        wait_until(lambda: admin.offsets("a")[0].latest == end + 10)
        return round((line.carried["down"] - before) / 1e6)

    with ExitStack() as stack:
        line = stack.enter_context(Line())
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        source = stack.enter_context(EmbeddedBroker(listen=listen, advertise=line.proxy(listen)))
        admin = stack.enter_context(Admin(target.address))
        move = migration(tmp_path, source, target, "a")
        listening = ("--listen", "127.0.0.1:0", "--target-kafka", target.address)
        first = stack.enter_context(Command(tmp_path, "dual-write", move.plan, *listening))
        first.wait_for("producers may connect")
        for _ in range(2):
            stack.enter_context(dual_write(str(move.plan), target.address))
        with Command(tmp_path, "copy", move.plan):
            first.wait_for("this one stands by")
            wait_until(lambda: copy_a_megabyte() == 1, timeout_s=30)
        wait_until(lambda: copy_a_megabyte() == 1, timeout_s=30)


def test_partition_without_a_leader_does_not_keep_a_proxy_from_taking_over(tmp_path, target):
    with ExitStack() as stack:
        first = stack.enter_context(EmbeddedBroker())
        second = stack.enter_context(EmbeddedBroker(node_id=2, join=first.address))
        old = stack.enter_context(Admin(first.address))
        wait_until(lambda: len(first.broker.node.state.live_brokers) == 2)
        old.create_topic("a", partitions=2, replication_factor=1)
        leaders = [each.leader for each in old.describe_topic("a").partitions]
        assert sorted(leaders) == [1, 2]
        healthy = leaders.index(1)
        move = MigrationRunner(tmp_path, first.address, target.address)
        move.move()
        new = stack.enter_context(Admin(target.address))
        listening = ("--listen", "127.0.0.1:0", "--target-kafka", target.address)
        proxy = stack.enter_context(Command(tmp_path, "dual-write", move.plan, *listening))
        write(first, "a", b"0", partition=healthy)
        proxy.wait_until(lambda: new.offsets("a")[healthy].latest == 1)
        with Command(tmp_path, "copy", move.plan):
            proxy.wait_for("this one stands by")
            second.stop()
        # The proxy's last fetch may still be waiting, and copy one record without a takeover.
        write(first, "a", b"1", partition=healthy)
        proxy.wait_until(lambda: new.offsets("a")[healthy].latest == 2)
        write(first, "a", b"2", partition=healthy)
        proxy.wait_for("this process now copies")
        proxy.wait_until(lambda: new.offsets("a")[healthy].latest == 3)


def test_proxy_starts_without_kafka_once_a_topic_is_cut_over(tmp_path, target, monkeypatch):
    monkeypatch.setattr(cluster, "_BACKOFF_S", 0)
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with EmbeddedBroker(data_dir=str(tmp_path / "source"), listen=listen) as source:
        move = migration(tmp_path, source, target, "a")
        other = migration(tmp_path, source, target, "b")
        source.stop()
        with pytest.raises(SourceLostError), dual_write(str(move.plan), target.address):
            pass
        source.start()
        for each in (move, other):
            each.run(*CUTOVER)
        source.stop()
        with dual_write(str(move.plan), target.address) as at, producer_behind(at) as write:
            for name in "ab":
                write(name, b"0")
                assert values(target, name) == b"0"
            source.start()
            wait_until(lambda: values(source, "a") + values(source, "b") == b"00")


def test_proxy_starts_without_the_target_only_if_told_to(tmp_path, source, monkeypatch):
    monkeypatch.setattr(cluster, "_BACKOFF_S", 0)
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with EmbeddedBroker(data_dir=str(tmp_path / "target"), listen=listen) as target:
        move = migration(tmp_path, source, target, "a")
        target.stop()
        with pytest.raises(SourceLostError), dual_write(str(move.plan), listen):
            pass
        with (
            dual_write(str(move.plan), listen, assume_kafka=True) as address,
            producer_behind(address) as write,
        ):
            write("a", b"0")
            target.start()
            wait_until(lambda: values(target, "a") == b"0")
            move.run(*CUTOVER)
            write("a", b"1")
            assert values(target, "a") == b"01"


def test_proxy_that_is_told_to_also_starts_if_only_the_targets_state_is_unreadable(
    tmp_path, source, target, monkeypatch
):
    """A broker that has lost the rest of its cluster still serves Kafka's metadata."""
    create(source, "a")
    with Line() as line:
        address = line.proxy(target.address)
        move = MigrationRunner(tmp_path, source.address, address)
        move.move()
        line.targets.clear()
        impatient = partial(AsyncImporter, request_timeout_ms=300)
        monkeypatch.setattr(clusters, "AsyncImporter", impatient)
        with pytest.raises(ClientError), dual_write(str(move.plan), target.address):
            pass
        with (
            dual_write(str(move.plan), target.address, assume_kafka=True) as at,
            producer_behind(at) as produce,
        ):
            produce("a", b"1")
    assert values(source, "a") == b"01"
