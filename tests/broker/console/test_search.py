"""Reading backwards over real partitions: every record once, the newest first, within a budget."""

from __future__ import annotations

import asyncio
import re
import socket
from itertools import islice
from random import Random
from typing import TYPE_CHECKING
from urllib.parse import quote
from urllib.request import urlopen

import pytest

from streambus_broker import Broker
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.live import idle_s
from streambus_broker.http.console.partition_reader import PartitionReader
from streambus_broker.http.console.positions import PageCursor, decode_cursor, encode_cursor
from streambus_broker.http.console.query import parse
from streambus_broker.http.console.search import Budget, SearchResult, find
from streambus_broker.http.local_connection import LocalConnection
from streambus_client import Admin, Consumer, Producer
from streambus_protocol import (
    ACKS_LEADER,
    Codec,
    CreateTopicsRequest,
    CreateTopicsResponse,
    NewTopic,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
    encode_batch,
)
from tests.broker.conftest import config_for
from tests.broker.console.conftest import ConsoleClient
from tests.support.counting import Work
from tests.support.slices import sliced
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

AMPLE = (1 << 40, 60.0)


class Topic:
    """A topic on a broker in this process."""

    def __init__(self, broker: Broker, partitions: int) -> None:
        self.broker = broker
        self.visitor = LocalConnection(broker, None, "127.0.0.1")
        self.partitions = partitions
        self.count = 0

    async def create(self) -> None:
        new = NewTopic("t", self.partitions, 1, {"max_message_bytes": "10485760"})
        request = CreateTopicsRequest((new,), 10_000, validate_only=False)
        answer = await self.visitor.request(request, CreateTopicsResponse)
        assert not answer.topics[0].error

    async def write(self, partition: int, count: int, size_bytes: int = 10, codec: int = 0) -> None:
        """Write one batch, each record a millisecond after the one before."""
        values = [b"%d " % (self.count + each) + b"x" * size_bytes for each in range(count)]
        batch = encode_batch(
            values, base_timestamp_ms=self.count, timestamp_deltas=list(range(count)), codec=codec
        )
        self.count += count
        request = ProduceRequest(ACKS_LEADER, 10_000, (ProducePartition("t", partition, batch),))
        answer = await self.visitor.request(request, ProduceResponse)
        assert not answer.partitions[0].error, answer

    async def page(
        self,
        start: PageCursor,
        search: str = "",
        budget: tuple[int, float] = AMPLE,
        count: int = 50,
    ) -> SearchResult:
        async with PartitionReader(self.broker, self.visitor) as reader:
            extents = await reader.fetch_ranges(self.broker.node.state.topics["t"])
            return await find(
                reader,
                "t",
                extents,
                parse(search, 0),
                count=count,
                budget=Budget(*budget),
                start=start,
                bounds={},
            )

    async def everything(self, search: str = "", budget: tuple[int, float] = AMPLE) -> list[int]:
        """Turn all pages, over links; give the records' numbers."""
        found: list[int] = []
        start = PageCursor()
        for _ in range(10_000):
            page = await self.page(start, search, budget)
            assert not page.problems
            found += [int((each.value or b"").split(b" ")[0]) for each in page.records]
            if page.rest is None:
                return found
            start = decode_cursor(encode_cursor(page.rest))
        raise AssertionError("the pages do not end")


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=4)))
def test_all_pages_together_have_each_record_once_and_in_order(tmp_path: Path, seed: int) -> None:
    async def run() -> None:
        random = Random(seed)
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=random.choice((1, 3, 8)))
            await topic.create()
            for _ in range(random.randrange(5, 60)):
                size_bytes = random.choice((1, 10, 100, 30_000))
                count = random.choice((1, 2, 7, 40))
                await topic.write(random.randrange(topic.partitions), count, size_bytes)
            newest_first = list(range(topic.count - 1, -1, -1))
            assert await topic.everything() == newest_first, f"seed {seed}"
            fitting = [each for each in newest_first if "17" in str(each)]
            long = "a or b or not (not 17 or c) and not d"
            for search in ('"17"', "value ~ 17 or value = nothing", long):
                found = await topic.everything(search, (100_000, 60))
                assert found == fitting, f"seed {seed}"

    asyncio.run(run())


def test_search_over_budget_reports_its_progress(tmp_path: Path) -> None:
    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=1)
            await topic.create()
            for _ in range(40):
                await topic.write(0, 10, 10_000)
            found = await topic.page(PageCursor(), "nothing", (1_000_000, 60.0))
            assert found.is_stopped
            assert found.records == []
            assert found.rest is not None
            assert 1_000_000 <= found.rest.searched_bytes < 3_000_000
            further = await topic.page(found.rest, "nothing", (1_000_000, 60.0))
            assert further.rest is not None
            assert further.rest.searched_bytes > found.rest.searched_bytes
            assert further.rest.offsets[0] < found.rest.offsets[0]

    asyncio.run(run())


def test_a_page_of_a_long_partition_reads_little(tmp_path: Path) -> None:
    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=2)
            await topic.create()
            for at in range(200):
                await topic.write(at % 2, 50, 1000)
            found = await topic.page(PageCursor())
            assert len(found.records) == 50
            assert found.rest is not None
            assert found.rest.searched_bytes < 1_500_000, "of ten million"

    asyncio.run(run())


def test_records_of_megabytes_are_found_one_by_one(tmp_path: Path) -> None:
    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=1)
            await topic.create()
            for _ in range(4):
                await topic.write(0, 1, 3_000_000)
            assert await topic.everything() == [3, 2, 1, 0]

    asyncio.run(run())


def test_records_appended_during_paging_are_excluded(tmp_path: Path) -> None:
    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=2)
            await topic.create()
            await topic.write(1, 10)
            await topic.write(0, 10)
            first = await topic.page(PageCursor(), count=5)
            await topic.write(0, 5)
            await topic.write(1, 5)
            assert first.rest is not None
            second = await topic.page(first.rest)
            times = [each.timestamp_ms for each in first.records + second.records]
            assert times == list(range(19, -1, -1))

    asyncio.run(run())


def test_following_pages_do_not_starve_clients() -> None:
    for worked_s, streams in ((0.02, 30), (0.005, 30), (0.3, 1)):
        share = streams * worked_s / (worked_s + idle_s(worked_s, streams))
        assert share < 0.16
    assert idle_s(0.001, 30) == 1, "new records of a small topic are shown within a second"
    assert idle_s(100, 30) == 15


def test_pages_are_turned_among_records_from_before_1970(tmp_path: Path) -> None:
    """Kafka's clients may send such times. Writing the link to the next page never ended."""

    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=1)
            await topic.create()
            topic.count = -5000
            await topic.write(0, 60)
            assert await topic.everything() == list(range(-4941, -5001, -1))

    asyncio.run(run())


def test_records_after_a_large_aborted_transaction_are_listed(tmp_path: Path) -> None:
    """A fetch may bring nothing but the offset behind the aborted batches that it left out."""
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            with pytest.raises(ZeroDivisionError), producer.transaction() as aborted:
                for _ in range(4):
                    aborted.send("t", bytes(300_000))
                with Consumer(
                    broker.address, "t", start="earliest", isolation="uncommitted"
                ) as raw:
                    assert len(list(islice(raw, 3))) == 3
                raise ZeroDivisionError
            offset = producer.send("t", b"it counts").offset
        site = ConsoleClient(str(broker.http_address))
        wait_until(lambda: "it counts" in site.get("topic", name="t", at=f"0-{offset}").text)
        for search in ("", "counts"):
            page = site.get("topic", name="t", q=search)
            assert re.findall(r'data-at="(.*?)"', page.source) == [f"0-{offset}"]


def test_a_search_counts_compressed_records_as_large_as_they_are(tmp_path: Path) -> None:
    """One fetch brings hundreds of such batches; all were opened at once, and cost no budget."""

    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=1)
            await topic.create()
            for _ in range(40):
                await topic.write(0, 1, 900_000, Codec.ZSTD)
            found = await topic.page(PageCursor(), "nothing", (1_000_000, 60.0))
            assert found.rest is not None
            assert found.rest.offsets[0] >= 35
            assert await topic.everything("", (3_000_000, 60.0)) == list(range(39, -1, -1))

    asyncio.run(run())


def test_a_long_search_line_neither_holds_the_broker_nor_outlasts_its_budget(
    tmp_path: Path,
) -> None:
    async def run() -> None:
        async with Broker(config_for(tmp_path)) as broker:
            topic = Topic(broker, partitions=1)
            await topic.create()
            await topic.write(0, 3, 1_000_000)
            line = " or ".join(["ü"] * 200)
            search = asyncio.create_task(topic.page(PageCursor(), line, (1 << 40, 0.0)))
            turns = []
            with Work("streambus_broker.http.console.predicates") as work:
                while not search.done():
                    before = work.lines
                    await asyncio.sleep(0.001)
                    turns.append(work.lines - before)
            _compiling, *matching = filter(None, turns)
            assert max(matching) < sum(matching) / 2
            rest = search.result().rest
            assert rest is not None
            assert rest.offsets == {0: 2}

    asyncio.run(run())


def test_search_is_skipped_after_the_browser_disconnects(tmp_path: Path) -> None:
    """Searches take turns, so each abandoned one made all later ones wait."""
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            producer.send("t", bytes(900_000))
        site, line = ConsoleClient(str(broker.http_address)), " or ".join(["ü"] * 30)
        assert site.get("").status == 200
        host, _, port = str(broker.http_address).partition(":")
        request = f"GET /console/topic?name=t&q={quote(line)} HTTP/1.1\r\nHost: {host}\r\n\r\n"
        for _ in range(20):
            with socket.create_connection((host, int(port))) as browser:
                browser.sendall(request.encode())
        assert "No record matches" in site.get("topic", name="t", q=line).text
        with urlopen(f"http://{broker.http_address}/metrics", timeout=60) as answer:
            [fetched] = re.findall(rb"\nstreambus_fetched_bytes_total\S* (\S+)", answer.read())
        assert float(fetched) < 15 * 900_000
