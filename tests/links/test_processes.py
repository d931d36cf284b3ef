"""Links between real processes, which are killed with SIGKILL."""

from __future__ import annotations

import itertools
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin, Consumer, Producer, Record
from streambus_client.errors import ClientError
from streambus_protocol import ErrorCode
from tests.links.sites import LINK, TOPIC
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

WAIT_S_MAX = 120


def patiently(action: Callable[[], object]) -> None:
    """Repeat a request that a broker refuses because a busy source has not answered in time."""

    def done() -> bool:
        try:
            action()
        except ClientError as error:
            if "the source cannot be used" not in str(error):
                raise
            return False
        return True

    wait_until(done, "an answer of the source", WAIT_S_MAX)


def write_until_closed(address: str, acknowledged: dict[tuple[int, int], bytes]) -> None:
    with Producer(address, acks="all", delivery_timeout_ms=WAIT_S_MAX * 1000) as producer:
        for number in itertools.count():
            try:
                sent = producer.send(TOPIC, b"%d" % number, partition=number % 3)
            except ClientError as error:
                if error.code != ErrorCode.TOPIC_IS_IMPORTING:
                    raise
                return
            acknowledged[sent.partition, sent.offset] = b"%d" % number


def records_of(admin: Admin, address: str) -> list[Record]:
    count = sum(each.latest for each in admin.offsets(TOPIC))
    with Consumer(address, TOPIC, start="earliest") as consumer:
        return sorted(itertools.islice(consumer, count))


@full_only  # CI kills the brokers of both sites in the simulator
@pytest.mark.timeout(600)
def test_leaders_die_on_both_sides_and_nothing_is_lost(tmp_path: Path) -> None:
    addresses = local_addresses(6)
    east = ClusterProcesses(str(tmp_path / "east"), addresses[:3], TOPIC)
    west = ClusterProcesses(str(tmp_path / "west"), addresses[3:], TOPIC)
    acknowledged: dict[tuple[int, int], bytes] = {}

    def more_records() -> None:
        goal = len(acknowledged) + 50
        wait_until(lambda: len(acknowledged) > goal, "more records", WAIT_S_MAX)

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        for site in (east, west):
            stack.callback(site.stop)
            site.start()
        old, new = (
            stack.enter_context(Admin(site.address, request_timeout_ms=WAIT_S_MAX * 1000))
            for site in (east, west)
        )
        old.create_topic(TOPIC, partitions=3)
        patiently(lambda: new.create_link(LINK, east.address))
        writing = pool.submit(write_until_closed, east.address, acknowledged)
        new.wait_for_link(LINK)
        for site in (east, west):
            more_records()
            site.wait_in_sync(WAIT_S_MAX)
            site.kill()
        more_records()
        patiently(lambda: new.promote_link(LINK))
        writing.result()
        with Producer(west.address, acks="all") as producer:
            producer.send(TOPIC, b"in the west")
        patiently(lambda: old.reverse_link(LINK, west.address))
        east.servers[east.killed_node].start()
        old.wait_for_link(LINK)
        records = records_of(new, west.address)
        assert records == records_of(old, east.address)
    found = {(each.partition, each.offset): each.value for each in records}
    assert acknowledged.items() <= found.items()
    assert len(set(found.values())) == len(found)


WITHOUT_LINKS = """
import sys
from streambus_broker import EmbeddedBroker
from streambus_client import Admin
with EmbeddedBroker() as broker, Admin(broker.address) as admin:
    assert admin.list_links() == []
assert "streambus_broker.requests.links" in sys.modules
assert "streambus_broker.links" not in sys.modules
"""


def test_a_broker_without_links_does_not_import_them() -> None:
    subprocess.run([sys.executable, "-c", WITHOUT_LINKS], check=True, timeout=WAIT_S_MAX)
