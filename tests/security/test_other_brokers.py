"""The console reads partitions of other brokers within its caller's grants and quota."""

from __future__ import annotations

import io
from contextlib import closing
from http.client import HTTPSConnection
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.positions import PageCursor, encode_cursor
from streambus_client import Producer
from tests.broker.conftest import config_for
from tests.broker.console.conftest import ConsoleClient
from tests.broker.secured import Certificates
from tests.security.conftest import Target
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    """The first of two brokers; each holds one partition of the topic ``t``."""
    path = tmp_path_factory.mktemp("two")
    certificates = Certificates(path / "certificates")
    config = config_for(path / "1", security=certificates.broker(1), http="127.0.0.1:0")
    with EmbeddedBroker(config) as broker:
        other = config_for(
            path / "2", node_id=2, join=broker.address, security=certificates.broker(2)
        )
        found = Target(broker, certificates, io.StringIO())
        with EmbeddedBroker(other), found.admin:
            wait_until(lambda: len(found.admin.cluster().brokers) == 2)
            found.admin.create_topic("t", partitions=2, replication_factor=1)
            yield found


def send_to_second(first: Target, value: bytes) -> str:
    """Write to the second broker's partition; give the record's place."""
    partitions = first.admin.describe_topic("t").partitions
    number = [each.leader for each in partitions].index(2)
    with Producer(first.address, security=first.root) as producer:
        return f"{number}-{producer.send('t', value, partition=number).offset}"


def test_a_page_that_follows_a_topic_ends_with_the_grant_to_read(first: Target) -> None:
    first.grant("read t", "write t")
    place = send_to_second(first, b"first")
    partition = place.partition("-")[0]
    page = HTTPSConnection(
        str(first.embedded.http_address), timeout=60, context=first.bob.context()
    )
    since = encode_cursor(PageCursor(offsets={int(partition): 0}))
    page.request("GET", "/console/live?name=t", headers={"Last-Event-ID": since})
    with closing(page), page.getresponse() as live:
        events = (line for line in live if line.startswith(b"data"))
        assert b"first" in next(events)
        first.grant("write t")
        send_to_second(first, b"too late")
        assert b"bob may not read" in next(events)


def test_records_of_another_broker_count_against_the_quota(first: Target) -> None:
    first.grant("read t")
    place = send_to_second(first, bytes(200_000))
    first.admin.alter_quota("bob", {"bytes_out_per_s": 1_000})
    try:
        site = ConsoleClient(str(first.embedded.http_address), first.bob.context())
        assert len(site.get("value", name="t", at=place).source) == 200_000
        assert "more than your quota" in site.get("value", name="t", at=place).source
    finally:
        first.admin.alter_quota("bob", {"bytes_out_per_s": None})
