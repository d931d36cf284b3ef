"""A page that follows a topic misses no record without saying so."""

from __future__ import annotations

import html
import json
import re
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.positions import (
    CURSOR_PARTITIONS_MAX,
    PageCursor,
    decode_cursor,
    encode_cursor,
)
from streambus_client import Admin, Producer
from tests.broker.conftest import config_for
from tests.broker.console.conftest import ConsoleClient
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterable, Iterator
    from pathlib import Path

FROM_THE_START = encode_cursor(PageCursor(offsets={0: 0}))


@contextmanager
def following(
    broker: EmbeddedBroker, search: str = "", context: ssl.SSLContext | None = None
) -> Iterator[Iterator[str]]:
    """Follow the topic ``t`` as a page that saw it empty; give the data of the events."""
    with streaming(broker, f"live?name=t&q={search}&after={FROM_THE_START}", context) as stream:
        yield _data(stream)


@contextmanager
def streaming(
    broker: EmbeddedBroker, link: str, context: ssl.SSLContext | None = None
) -> Iterator[Iterator[bytes]]:
    """Open a stream; give its lines."""
    address = str(broker.http_address)
    connection = (
        HTTPSConnection(address, timeout=60, context=context)
        if context
        else HTTPConnection(address, timeout=60)
    )
    connection.request("GET", f"/console/{link}")
    with closing(connection), connection.getresponse() as stream:
        yield stream


def _data(stream: Iterable[bytes]) -> Iterator[str]:
    """Give the data of events, until the stream has been silent for a minute."""
    silences = 0
    for line in stream:
        silences += line == b": nothing new\n"
        if line.startswith(b"data:"):
            yield json.loads(line[5:])
        elif silences == 4:
            return


def places(events: Iterator[str]) -> list[str]:
    """The places in the next event that has records."""
    return next(filter(None, (re.findall(r'data-at="(.*?)"', each) for each in events)), [])


def test_records_whose_fetch_failed_come_later(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(tmp_path / "data", http="127.0.0.1:0", security=certificates.broker(1))
    root = certificates.user("admin")
    with EmbeddedBroker(config) as broker, Admin(broker.address, security=root) as admin:
        admin.create_topic("t", partitions=1)
        admin.alter_grants("bob", add=["read t"])
        admin.alter_quota("bob", {"bytes_out_per_s": 100})
        with Producer(broker.address, security=root) as producer:
            for _ in range(3):
                producer.send("t", b"small")
            producer.send("t", bytes(100_000))
        bob = certificates.user("bob").context()
        ConsoleClient(str(broker.http_address), bob).get(
            "value", name="t", at="0-3"
        )  # uses up the quota
        with following(broker, context=bob) as events:
            assert "more than your quota" in next(events)
            admin.alter_quota("bob", {"bytes_out_per_s": None})
            assert places(events) == ["0-3", "0-2", "0-1", "0-0"]
            assert next(events) == "", "the warning is taken back"


def test_a_partition_that_the_page_lacks_is_followed_from_its_start(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=2)
            producer.send("t", b"in a new partition", partition=1, timestamp_ms=2 * 10**12)
            producer.send("t", b"in the old one", partition=0, timestamp_ms=10**12)
        with following(broker) as events:
            assert places(events) == ["1-0", "0-0"]


@pytest.mark.parametrize(("megabytes", "older"), [(10, ["0-0"]), (30, [])])
def test_burst_is_searched_or_reported_as_skipped(
    tmp_path: Path, megabytes: int, older: list[str]
) -> None:
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            producer.send("t", b"wanted")
            for _ in range(megabytes):
                producer.send("t", bytes(1_000_000))
            producer.send("t", b"wanted")
        with following(broker, "wanted") as events:
            assert places(events) == [f"0-{megabytes + 1}", *older]
            assert older or "were skipped" in next(events)


def test_follow_ends_when_another_topic_has_taken_the_name(tmp_path: Path) -> None:
    """The page's offsets mean nothing in the new topic: they hid its first records."""
    config = config_for(tmp_path, http="127.0.0.1:0")
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:

        def create(count: int) -> None:
            admin.create_topic("t", partitions=1)
            with Producer(broker.address) as producer:
                for _ in range(count):
                    producer.send("t", b"v")

        create(2)
        page = ConsoleClient(str(broker.http_address)).get("topic", name="t").source
        [(link, after)] = re.findall(r'data-live="(.*?)" data-after="(.*?)"', page)
        admin.delete_topic("t")
        create(3)
        with streaming(broker, f"{html.unescape(link)}&after={after}") as stream:
            assert "was deleted and created again" in next(_data(stream))


def next_id(stream: Iterable[bytes]) -> str:
    """The position that a browser sends when it reconnects; the stream must not fall silent."""
    line = next(each for each in stream if each.startswith((b"id:", b":")))
    assert line.startswith(b"id: ")
    return line[4:].decode().strip()


def test_reconnect_resumes_after_records_that_did_not_fit(tmp_path: Path) -> None:
    """A browser reconnects every ten minutes, and a search for a rare record began again."""
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            producer.send("t", b"another")
        with streaming(broker, f"live?name=t&q=wanted&after={FROM_THE_START}") as stream:
            assert decode_cursor(next_id(stream)).offsets == {0: 1}


def test_a_reconnect_without_positions_reports_that_records_may_be_missing(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("t", partitions=CURSOR_PARTITIONS_MAX + 1)
        site = ConsoleClient(str(broker.http_address))
        wait_until(lambda: "missing here" not in site.get("topic", name="t").text)
        with streaming(broker, "live?name=t&after=") as stream:
            after = next_id(stream)
        with streaming(broker, f"live?name=t&after={after}") as stream:
            assert "was interrupted" in next(_data(stream))
