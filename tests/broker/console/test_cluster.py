"""Every broker's console shows the whole cluster, also partitions that others hold."""

from __future__ import annotations

import re
import signal
import threading
import urllib.request
from contextlib import suppress
from http.client import HTTPException
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.positions import CURSOR_PARTITIONS_MAX
from streambus_client import Admin, Consumer, Producer, TopicPartition
from tests.broker.conftest import config_for
from tests.broker.console.conftest import ConsoleClient
from tests.broker.lifecycle.test_process import Process
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_remote_partitions_are_read_or_reported_unavailable(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path / "1", http="127.0.0.1:0")) as first:
        config = config_for(tmp_path / "2", node_id=2, join=first.address)
        second = EmbeddedBroker(config)
        second.start()
        assert first.http_address is not None
        site = ConsoleClient(first.http_address)
        try:
            with Admin(first.address) as admin:
                wait_until(lambda: len(admin.cluster().brokers) == 2)
                admin.create_topic(
                    "orders", partitions=4, replication_factor=1, config={"retention_ms": -1}
                )
            with Producer(first.address) as producer:
                for number in range(40):
                    value = b"n%d" % number
                    producer.submit(
                        "orders", value, partition=number % 4, timestamp_ms=10**12 + number
                    )
                producer.flush()
            with Consumer(first.address, "orders", group="billing", start="earliest") as consumer:
                next(iter(consumer))
                consumer.commit()
            page = site.get("topic", name="orders")
            assert re.findall(r'data-at="(\d)-(\d)"', page.source)[:5] == [
                ("3", "9"), ("2", "9"), ("1", "9"), ("0", "9"), ("3", "8"),
            ]  # fmt: skip
            assert page.source.count("data-at=") == 40
            for partition in range(4):
                assert f"n{partition}" in site.get("topic", name="orders", at=f"{partition}-0").text
            assert "39 records wait" in site.get("group", name="billing").text
            assert "up for" in site.get("broker", id=2).text
            since = site.get("topic", name="orders", q=f"since {10**12 + 38}")
            assert since.source.count("data-at=") == 2
            assert site.get("export", name="orders", format="jsonl").source.count("\n") == 40
        finally:
            second.stop()
        wait_until(lambda: "have no leader; the election waits for broker 2" in site.get("").text)
        wait_until(lambda: re.search(r"Broker 2 at \S+ is down", site.get("").text))
        page = site.get("topic", name="orders")
        assert "2 partitions are missing here" in page.text
        assert not re.search(r"4 partitions · (up to )?\d", page.text), "the sums are unknown"
        assert page.source.count("data-at=") == 20
        export = site.get("export", name="orders", format="jsonl")
        assert (export.status, "cannot be read" in export.text) == (409, True)
        assert site.get("export", name="orders", format="jsonl", partial=1).source.count("\n") == 20
        assert site.get("broker", id=2).status == 200
        assert "is empty" not in site.get("topic", name="orders", **{"from": "1.0.0"}).text


@pytest.mark.parametrize("count", [2, CURSOR_PARTITIONS_MAX + 1])
def test_a_late_record_hides_no_others_of_its_partition_on_another_broker(
    tmp_path: Path, count: int
) -> None:
    """The time of a partition's last batch says nothing about the records before it."""
    with (
        EmbeddedBroker(config_for(tmp_path / "1", http="127.0.0.1:0")) as first,
        EmbeddedBroker(config_for(tmp_path / "2", node_id=2, join=first.address)),
        Admin(first.address) as admin,
        Producer(first.address) as producer,
    ):
        wait_until(lambda: len(admin.cluster().brokers) == 2)
        admin.create_topic("t", partitions=count, replication_factor=1, config={"retention_ms": -1})
        site = ConsoleClient(str(first.http_address))
        wait_until(lambda: "missing here" not in site.get("topic", name="t").text)
        leaders = [each.leader for each in admin.describe_topic("t").partitions]
        here, there = leaders.index(1), leaders.index(2)
        for number in range(60):
            producer.submit("t", b"here", partition=here, timestamp_ms=2000 + number)
        producer.send("t", b"the newest", partition=there, timestamp_ms=3000)
        producer.send("t", b"a late one", partition=there, timestamp_ms=1000)
        producer.flush()
        newer = site.get("topic", name="t")
        [link] = [each for each in newer.links if "&from=" in each]
        places = re.findall(r'data-at="(.*?)"', newer.source + site.get(link).source)
        assert len(set(places)) == len(places) == 62


def test_the_marker_of_a_transaction_is_no_record(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            with producer.transaction() as transaction:
                transaction.send("t", b"committed")
        site = ConsoleClient(str(broker.http_address))
        wait_until(lambda: "committed" in site.get("topic", name="t").text)
        page = site.get("topic", name="t", at="0-1")
        assert re.findall(r'data-at="(.*?)"', page.source) == ["0-0"]
        assert "No record has this offset" in page.text
        assert "1 partition · 1 record " in page.text
        assert "Replicas Records Size" in site.get("").text


def test_a_broker_stops_while_somebody_follows_a_topic(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("orders")
        url = f"http://{broker.http_address}/console/live?name=orders"
        stream = urllib.request.urlopen(url, timeout=60)  # closed below
        assert stream.readline() == b"retry: 3000\n"
        ended = threading.Event()

        def read() -> None:
            with suppress(OSError, HTTPException):
                stream.read()
            ended.set()

        reading = threading.Thread(target=read)
        reading.start()
    assert ended.wait(30)
    reading.join()
    stream.close()


def test_the_overview_names_the_problem_of_another_broker(tmp_path: Path) -> None:
    """Only the controller knows that the backup fails."""
    folder = tmp_path / "backup"
    folder.mkdir()
    with EmbeddedBroker(config_for(tmp_path / "1")) as first, Admin(first.address) as admin:
        config = config_for(tmp_path / "2", node_id=2, join=first.address, http="127.0.0.1:0")
        with EmbeddedBroker(config) as second:
            site = ConsoleClient(str(second.http_address))
            admin.start_backup(folder.as_uri())
            folder.rename(tmp_path / "unmounted")
            folder.touch()
            wait_until(lambda: "is not a folder" in site.get("broker", id=1).text)
            assert re.search("The backup: .* is not a folder", site.get("").text)


def test_a_topic_does_not_look_unread_while_its_coordinator_is_away(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path / "1")) as first:
        with Admin(first.address) as admin:
            admin.create_topic("t", partitions=1)
            admin.reset_group("g", {TopicPartition("t", 0): 0})
        config = config_for(tmp_path / "2", node_id=2, join=first.address, http="127.0.0.1:0")
        with EmbeddedBroker(config) as second:
            site = ConsoleClient(str(second.http_address))
            wait_until(lambda: "g no members" in site.get("topic", name="t").text)
            first.stop()
            page, overview = site.get("topic", name="t"), site.get("")
    assert "No group reads" not in page.text
    assert "There are no consumer groups" not in overview.text
    assert re.search("Some groups have no coordinator|Groups of broker 1 are missing", page.text)


def test_a_page_that_has_waited_for_a_silent_broker_refreshes_soon(tmp_path: Path) -> None:
    config = config_for(tmp_path / "1", http="127.0.0.1:0", broker_timeout_ms=60_000)
    with EmbeddedBroker(config) as first:
        site = ConsoleClient(str(first.http_address))
        second = Process(tmp_path / "2", "--node-id", "2", "--join", first.address)
        try:
            wait_until(lambda: "All 2 brokers are in sync" in site.get("").text)
            second.popen.send_signal(signal.SIGSTOP)
            page = site.get("")
        finally:
            second.end(signal.SIGKILL)
    assert re.search(r"Broker 2 at \S+ is down", page.text)
    [pace_s] = re.findall(r'hx-trigger="every (\d+)s"', page.source)
    assert int(pace_s) < 50, "the waiting counts as work"
