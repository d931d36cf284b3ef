"""The examples of docs/kafka/connectors.md: Streams, Flink, Spark and Debezium."""

from __future__ import annotations

import json
import shutil
import subprocess
from typing import TYPE_CHECKING

import pytest

from streambus_client import Consumer
from tests.kafka.conftest import EXAMPLES, ON_REQUEST, Site, java
from tests.support.postgres import Postgres, find_programs

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = ON_REQUEST


def example(name: str) -> tuple[str, ...]:
    [source] = (EXAMPLES / name).glob("*.java")
    return (*java(name), str(source))


def test_streams_counts_exactly_once_while_brokers_die(cluster: Site) -> None:
    cluster.start(*example("streams"), cluster.kafka)
    cluster.kill_each_broker(lambda: cluster.feed_until_caught_up(cluster.feed))
    cluster.expect([f"{value[-1]}={int(value) // 10 + 1}" for value in cluster.fed])


def test_flink_copies_exactly_once_while_it_and_brokers_die(cluster: Site) -> None:
    job = cluster.start(*example("flink"), cluster.kafka)
    cluster.kill_each_broker(lambda: cluster.feed_until_caught_up(cluster.feed))
    cluster.feed_until_caught_up(cluster.feed)
    job.kill()
    checkpoints = cluster.folder.glob("checkpoints/*/chk-*/_metadata")
    last = max(checkpoints, key=lambda path: int(path.parent.name.removeprefix("chk-")))
    cluster.start(*example("flink"), cluster.kafka, last.parent.as_uri())
    cluster.feed_until_caught_up(cluster.feed)
    cluster.expect(cluster.fed)


def test_spark_copies_everything_through_a_restart_of_the_broker(single: Site) -> None:
    *command, source = example("spark")
    single.start(*command, "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED", source, single.kafka)
    single.feed_until_caught_up(single.feed)
    single.servers[1].kill()
    single.servers[1].start()
    single.feed_until_caught_up(single.feed)
    single.wait(lambda: set(single.output()) == set(single.fed), "every record")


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
    engine = single.start(*example("debezium"), single.kafka, postgres)
    single.wait(changes, "the snapshot")
    execute("insert into orders values (2)")
    with Consumer(single.native, "debezium-offsets", start="earliest") as positions:
        single.wait(
            lambda: any(b"lsn_proc" in (one.value or b"") for one in positions.poll(timeout=1)),
            "a position behind the snapshot",
        )
    engine.kill()
    execute("update orders set paid = true where id = 1")
    single.start(*example("debezium"), single.kafka, postgres)
    single.wait(lambda: ("u", 1) in changes(), "the update")
    assert list(dict.fromkeys(changes())) == [("r", 1), ("c", 2), ("u", 1)], "no second snapshot"
