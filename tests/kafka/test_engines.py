"""The examples of Streams, Flink, Spark and Debezium, while they or the brokers are killed."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING
from uuid import UUID

import pytest

from streambus_client import Consumer
from tests.kafka.conftest import EXAMPLES, ON_REQUEST, Site, java, java_with_login
from tests.kafka.engines import blocks, prepare_topics, replaced, start_flink, start_spark
from tests.support.command_line import streambus
from tests.support.postgres import Postgres, find_programs

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = ON_REQUEST


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 3, prefixes=("count", "input", "output"))


@pytest.fixture
def single(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path, 1, prefixes=("debezium", "output"))


def example(site: Site, name: str) -> tuple[str, ...]:
    [source] = (EXAMPLES / name).glob("*.java")
    (site.folder / source.name).write_text(java_with_login(source.read_text()))
    return (*java(name), source.name)


def test_streams_counts_exactly_once_while_brokers_die(cluster: Site) -> None:
    cluster.start(*example(cluster, "streams"), cluster.kafka)
    cluster.kill_each_broker(lambda: cluster.feed_until_caught_up(cluster.feed))
    cluster.expect([f"{value[-1]}={int(value) // 10 + 1}" for value in cluster.fed])


class Shop(Site):
    """A site whose input is the guide's ``orders``, and whose output is its ``large-orders``."""

    def __init__(self, stack: ExitStack, folder: Path, count: int) -> None:
        super().__init__(stack, folder, count)
        for topic in ("orders", "large-orders", "shop.public.orders"):
            self.admin.create_topic(topic, partitions=count, replication_factor=count)
        self.guide = prepare_topics(self)
        self.fed.append("the guide's own order")
        self._reader = stack.enter_context(
            Consumer(self.native, self.guide.large_orders, start="earliest", isolation="committed")
        )

    def feed(self) -> None:
        for value in self.next_values():
            order = self.guide.Order(id=UUID(int=int(value)), total=100, note=value)
            self.producer.submit(self.guide.orders, order, key=str(order.id))
        self.producer.flush()

    def text_of(self, order) -> str:
        return order.note or self.fed[0]

    def last_checkpoint(self) -> str:
        checkpoints = self.folder.glob("checkpoints/*/chk-*/_metadata")
        last = max(checkpoints, key=lambda path: int(path.parent.name.removeprefix("chk-")))
        return last.parent.as_uri()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(stack, tmp_path, 3)


def test_flink_copies_exactly_once_while_it_and_brokers_die(shop: Shop) -> None:
    sql = blocks("Flink", "sql")[0]
    job = start_flink(shop, sql)
    shop.kill_each_broker(lambda: shop.feed_until_caught_up(shop.feed))
    shop.feed_until_caught_up(shop.feed)
    job.kill()
    start_flink(shop, sql, shop.last_checkpoint())
    shop.feed_until_caught_up(shop.feed)
    shop.expect(shop.fed)


def test_flink_with_two_minute_checkpoints_is_healthy_and_exactly_once(shop: Shop) -> None:
    def wait_for_health() -> None:
        def is_healthy() -> bool:
            done = streambus("cluster", "health", address=",".join(shop.native))
            print(done.stdout.decode())
            return done.returncode == 0

        shop.wait(is_healthy, "health")

    def open_transaction(age_s: float):
        def old_ones() -> list:
            listed = shop.admin.list_transactions()
            limit_ms = 1000 * (time.time() - age_s)
            return [each for each in listed if each.state == "open" and each.began_ms < limit_ms]

        shop.wait(old_ones, f"a transaction of {age_s} s")
        return old_ones()[0]

    sql = replaced(blocks("Flink", "sql")[0], "'2 s'", "'2 min'")
    wait_for_health()
    job = start_flink(shop, sql)
    shop.expect(shop.fed)
    committed = len(shop.fed)
    shop.feed()

    transaction = open_transaction(age_s=75)  # native transactions time out after 60 s
    wait_for_health()
    assert open_transaction(age_s=75).began_ms == transaction.began_ms
    assert len(shop.output()) == committed

    coordinator = shop.servers[shop.coordinator_of(transaction.transactional_id)]
    coordinator.kill()
    shop.feed()
    coordinator.start()
    shop.expect(shop.fed)
    wait_for_health()

    shop.feed()
    open_transaction(age_s=1)  # the restored job must abort it, and write its records again
    job.kill()
    start_flink(shop, sql, shop.last_checkpoint())
    shop.feed()
    shop.expect(shop.fed)
    wait_for_health()


def test_spark_copies_everything_through_a_restart_of_the_broker(tmp_path: Path) -> None:
    with ExitStack() as stack:
        shop = Shop(stack, tmp_path, 1)
        start_spark(shop)
        shop.feed_until_caught_up(shop.feed)
        shop.servers[1].kill()
        shop.servers[1].start()
        shop.feed_until_caught_up(shop.feed)
        shop.wait(lambda: set(shop.output()) == set(shop.fed), "every record")


@pytest.fixture
def postgres() -> Iterator[str]:
    """The port of an empty PostgreSQL with logical replication."""
    if not find_programs() or shutil.which("psql") is None:
        pytest.skip("PostgreSQL is not installed")
    with Postgres() as server:
        yield str(server.port)


def test_debezium_resumes_at_the_position_in_its_topic(single: Site, postgres: str) -> None:
    def execute(statement: str) -> None:
        address = f"postgresql://postgres@127.0.0.1:{postgres}"
        subprocess.run(["psql", address, "-c", statement], check=True)

    def changes() -> list[tuple[str, int]]:
        return [(each["op"], each["after"]["id"]) for each in map(json.loads, single.output())]

    execute("create table orders (id int primary key, paid bool); insert into orders values (1)")
    engine = single.start(*example(single, "debezium"), single.kafka, postgres)
    single.wait(changes, "the snapshot")
    execute("insert into orders values (2)")
    topic = "debezium-offsets"
    with Consumer(single.native, topic, start="earliest", security=single.team) as positions:
        single.wait(
            lambda: any(b"lsn_proc" in (one.value or b"") for one in positions.poll(timeout=1)),
            "a position behind the snapshot",
        )
    engine.kill()
    execute("update orders set paid = true where id = 1")
    single.start(*example(single, "debezium"), single.kafka, postgres)
    single.wait(lambda: ("u", 1) in changes(), "the update")
    assert list(dict.fromkeys(changes())) == [("r", 1), ("c", 2), ("u", 1)], "no second snapshot"
