"""``hatch run bench console``: page load on a large topic, search, and the console's memory use."""

from __future__ import annotations

import argparse
import tempfile
import time
from http.client import HTTPConnection
from urllib.parse import urlencode

from bench.broker.rows import BrokerProcess
from bench.report import Report, Row, Sample, at_most
from streambus_broker.demo.cluster import local_addresses
from streambus_client import Admin, Importer, TopicPartition
from streambus_protocol import Codec, encode_batch

_PARTITIONS = 6
_PAGES = ("", "topic?name=orders", "access", "audit", "broker?id=1")
_SETTLE_S = 2.0
_BATCH_RECORDS, _REQUEST_RECORDS = 1000, 100_000
_SEARCHED = 120_000


class ConsoleClient:
    """Reads pages over one connection, as a browser does."""

    def __init__(self, address: str) -> None:
        self._connection = HTTPConnection(address, timeout=120)

    def time_ms(self, page: str) -> float:
        """Fetch a page; return the elapsed time."""
        began_s = time.perf_counter()
        self._connection.request("GET", f"/console/{page}")
        answer = self._connection.getresponse()
        text = answer.read()
        took_ms = (time.perf_counter() - began_s) * 1000
        if answer.status != 200 or b"</html>" not in text:
            raise RuntimeError(f"{page} answers {answer.status}")
        return took_ms


def _fill(address: str, records: int) -> int:
    """Import orders of about 100 bytes in zstd batches; return the total value bytes."""
    keys = [b"%d" % number for number in range(_BATCH_RECORDS)]
    values = [
        b'{"id": %s, "user": "user-%s", "note": "%s"}' % (key, key, b"x" * 64) for key in keys
    ]
    began_ms = int(time.time() * 1000) - records // _BATCH_RECORDS
    ends = [0] * _PARTITIONS
    with Admin(address) as admin, Importer(address) as importer:
        admin.create_topic("orders", partitions=_PARTITIONS, config={"importing": True})
        for turn, written in enumerate(range(0, records, _REQUEST_RECORDS)):
            where = TopicPartition("orders", turn % _PARTITIONS)
            start = ends[where.partition]
            offsets = range(start, start + min(_REQUEST_RECORDS, records - written), _BATCH_RECORDS)
            batches = b"".join(
                encode_batch(
                    values, keys, base_offset=offset, codec=Codec.ZSTD,
                    base_timestamp_ms=began_ms + offset // _BATCH_RECORDS,
                )
                for offset in offsets
            )  # fmt: skip
            ends[where.partition] = offsets[-1] + _BATCH_RECORDS
            importer.append(where, batches, start=start, end=ends[where.partition])
        admin.alter_topic("orders", config={"importing": None})
    return sum(map(len, values)) * records // _BATCH_RECORDS


def pages(records: int, repeats: int) -> list[Row]:
    """Measure views of a large topic."""
    [http] = local_addresses(1)
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
        broker = BrokerProcess(folder, "--http", http)
        try:
            size_bytes = _fill(broker.address, records)
            time.sleep(_SETTLE_S)
            visitor = ConsoleClient(http)
            first_ms = visitor.time_ms("")
            views = Sample(tuple(visitor.time_ms("topic?name=orders") for _ in range(repeats)))
            line = f"value.user = nobody and offset < {_SEARCHED // _PARTITIONS}"
            search = f"topic?{urlencode({'name': 'orders', 'q': line})}"
            searched_s = min(visitor.time_ms(search) for _ in range(3)) / 1000
        finally:
            broker.stop()
    what = f"topic page, newest 50 of {records:,} records"
    rate = size_bytes * _SEARCHED / records / 1e6 / searched_s
    return [
        Row(what, views.median, "ms", target=at_most(100), sample=views),
        Row("first page load", first_ms, "ms"),
        Row("JSON search, limited to half a core", rate, "MB/s"),
    ]


def memory() -> list[Row]:
    """Measure the memory that the console adds to a nearly idle broker."""
    [http] = local_addresses(1)
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
        broker = BrokerProcess(folder, "--http", http)
        try:
            _fill(broker.address, 1000)
            time.sleep(_SETTLE_S)
            before_mb = broker.memory_mb()
            visitor = ConsoleClient(http)
            for page in _PAGES:
                visitor.time_ms(page)
            grown_mb = broker.memory_mb() - before_mb
        finally:
            broker.stop()
    what = "added memory after loading every page"
    return [Row(what, grown_mb, "MiB", target=at_most(25))]


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench console", description=__doc__)
    parser.add_argument("--records", type=int, default=100_000_000, help="records in the topic")
    parser.add_argument("--repeats", type=int, default=50, help="views of the page")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("console", title="Console", options={"records": options.records})
    report.add(*pages(options.records, options.repeats), *memory())
    return report.finish(save=options.record, strict=options.strict)
