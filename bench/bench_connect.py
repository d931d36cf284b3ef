"""``hatch run bench connect``: connectors, compared with Kafka Connect on the same broker.

A rate is records per CPU second of all the connector's processes, over the second half of a
backlog, so that the JVM has compiled its code. Each turn starts new processes.
"""

from __future__ import annotations

import argparse
import itertools
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import psycopg
import tomli_w

from bench.client import servers
from bench.report import Report, Row, Sample, at_most, compare, ratio_at_least, ratio_at_most
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import GroupNotFoundError
from streambus_connect.testing import ConnectProcess
from tests.support import debezium
from tests.support.kafka import KafkaMissingError
from tests.support.postgres import Postgres, find_programs
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ORDERS = """create table orders (id bigint primary key, customer int, email text, status text,
    amount numeric(12, 2), weight float8, paid bool, created timestamptz, token uuid, note text)"""
FILL = """insert into orders select n, mod(n, 5000), 'customer' || n || '@example.org', 'shipped',
    n / 100.0, n / 7.0, true, clock_timestamp(), md5(n::text)::uuid, repeat(md5(n::text), 3)
    from generate_series(%s::bigint, %s::bigint) n"""
_ROW = (
    b'{"id":%d,"customer":%d,"email":"c%d@example.org","status":"shipped","amount":%d.25,'
    b'"weight":0.5,"paid":true,"created":"2026-01-01T12:00:00.123456Z",'
    b'"token":"%08x-0000-4000-8000-000000000000","note":"leave at the door"}'
)
_WORKER = {
    "key.converter.schemas.enable": "false",
    "value.converter.schemas.enable": "false",
    "producer.batch.size": 262_144,
    "producer.linger.ms": 20,
}
_ENCODINGS = {"decimal.handling.mode": "string", "time.precision.mode": "isostring"}
_TEXT = {"key.converter": debezium.STRING_CONVERTER, "value.converter": debezium.STRING_CONVERTER}


def _processes(pid: int) -> list[psutil.Process]:
    return [psutil.Process(pid), *psutil.Process(pid).children()]


def _rate(pid: int, progress: Callable[[], float], count: int) -> float:
    def reach(target: int) -> tuple[float, float]:
        done = wait_until(
            lambda: (now := progress()) >= target and now, timeout_s=600, pause_s=0.05
        )
        return done, sum(sum(each.cpu_times()[:2]) for each in _processes(pid))

    (half, half_s), (end, end_s) = reach(count // 2), reach(count)
    return (end - half) / (end_s - half_s) if end > half else float("nan")


def _peak_mb(pid: int) -> float:
    statuses = [Path(f"/proc/{each.pid}/status").read_text() for each in _processes(pid)]
    return sum(int(each.split("VmHWM:")[1].split()[0]) for each in statuses) * 1024 / 1e6


class _Loads:
    """Each load returns its figures by name; ``is_peer`` selects Kafka Connect."""

    def __init__(self, stack: ExitStack, count: int) -> None:
        self.count = count
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.postgres = stack.enter_context(Postgres(autovacuum="off", max_replication_slots=100))
        self.address = stack.enter_context(servers.broker())
        self.admin = stack.enter_context(Admin(self.address))
        self.names = (f"load{each}" for each in itertools.count())
        self.admin.create_topic("rows")
        rows = [_ROW % (n, n % 5000, n, n, n) for n in range(count)]
        with Producer(self.address) as producer:
            producer.submit_many("rows", rows)
        self.rows_bytes = sum(map(len, rows)) + count

    def _start(self, kind: str, name: str, **settings: Any) -> ConnectProcess:
        file = self.folder / f"{name}.toml"
        file.write_text(tomli_w.dumps({kind: {name: settings}}))
        return ConnectProcess(file, self.address)

    @contextmanager
    def _ours(self, kind: str, name: str, **settings: Any) -> Iterator[int]:
        with self._start(kind, name, **settings) as connect:
            yield connect.process.pid

    @contextmanager
    def _peer(self, name: str, config: dict[str, Any]) -> Iterator[int]:
        with debezium.ConnectWorker(self.folder / name, self.address, _WORKER, jvm=()) as worker:
            worker.create(name, config)
            yield worker.pid

    def _end(self, topic: str) -> int:
        return self.admin.offsets(topic)[0].latest

    def _committed(self, name: str) -> int:
        with suppress(GroupNotFoundError):
            partitions = self.admin.describe_group(f"connect-{name}").partitions
            return sum(each.offset or 0 for each in partitions)
        return 0

    @contextmanager
    def _database(self) -> Iterator[tuple[str, psycopg.Connection]]:
        url = self.postgres.create_database()
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(ORDERS)
            yield url, connection
            connection.execute("drop table orders")

    def changes(self, is_peer: bool, count: int = 0) -> dict[str, float]:
        """A snapshot of a table, then one transaction of the same size."""
        name, count = next(self.names), count or self.count
        self.admin.create_topic(topic := f"{name}.public.orders")
        with self._database() as (url, database):
            database.execute(FILL, (1, count))
            config = {**debezium.debezium_config(url, name), **_ENCODINGS, "slot.name": name}
            ours = self._ours("sources", name, type="postgres", url=url, tables=["public.orders"])
            with self._peer(name, config) if is_peer else ours as pid:
                snapshot = _rate(pid, lambda: self._end(topic), count)
                database.execute(FILL, (count + 1, 2 * count))
                stream = _rate(pid, lambda: self._end(topic) - count, count)
                return {"snapshot": snapshot, "stream": stream, "memory": _peak_mb(pid)}

    def lines(self, is_peer: bool) -> dict[str, float]:
        name, count, path = next(self.names), 3 * self.count, self.folder / "lines.log"
        if not path.exists():
            with path.open("wb") as file:
                file.writelines(b"%0199d\n" % each for each in range(count))
        self.admin.create_topic(name)
        config = {"connector.class": debezium.FILE_SOURCE, "file": path, "topic": name, **_TEXT}
        ours = self._ours("sources", name, type="tail", paths=[str(path)], topic=name)
        with self._peer(name, config) if is_peer else ours as pid:
            return {"lines": _rate(pid, lambda: self._end(name), count)}

    def _sink(self, **settings: Any) -> float:
        with self._ours("sinks", name := next(self.names), topics=["rows"], **settings) as pid:
            return _rate(pid, lambda: self._committed(name), self.count)

    def sinks(self, is_peer: bool) -> dict[str, float]:
        name = next(self.names)
        if is_peer:
            (path := self.folder / f"{name}.txt").touch()
            config = {"connector.class": debezium.FILE_SINK, "file": path, "topics": "rows"}
            with self._peer(name, config | _TEXT) as pid:
                rate = _rate(pid, lambda: path.stat().st_size, self.rows_bytes)
            return {"files": rate * self.count / self.rows_bytes}
        with self._database() as (url, _):
            sql = self._sink(type="sql", url=url, table="orders", mode="upsert")
        lakes = {
            kind: self._sink(type=kind, path=f"{name}-{kind}", flush_ms=1000)
            for kind in ("files", "delta")
        }
        return {"sql": sql, **lakes}

    def verification(self, kind: str) -> tuple[float, float]:
        """The seconds from a process's start until a copy is complete, and until it is verified."""
        name, copy = next(self.names), next(self.names)
        self.admin.create_topic(topic := f"{name}.public.orders")
        with self._database() as (url, database), self._database() as (copy_url, _):
            database.execute(FILL, (1, self.count))
            place = {"url": copy_url} if kind == "sql" else {"path": copy, "flush_ms": 1000}
            source = {"type": "postgres", "url": url, "tables": ["public.orders"]}
            sink = {"type": kind, "topics": [topic], "mode": "cdc", **place}
            file = self.folder / f"{name}.toml"
            file.write_text(tomli_w.dumps({"sources": {name: source}, "sinks": {copy: sink}}))
            command = ["streambus_client", "-b", self.address, "connect", "verify", str(file)]
            started_at = time.monotonic()
            with ConnectProcess(file, self.address):
                wait_until(lambda: self._committed(copy) >= self.count, timeout_s=600, pause_s=0.1)
                copied_at = time.monotonic()
                subprocess.run([sys.executable, "-m", *command], check=True, capture_output=True)
                return copied_at - started_at, time.monotonic() - copied_at

    def takeovers(self, kills: int) -> Iterator[float]:
        """The seconds from a kill until a row inserted after it is readable, with a standby."""
        name = next(self.names)
        self.admin.create_topic(topic := f"{name}.public.orders")
        reader = Consumer(self.address, topic, start="earliest")
        with self._database() as (url, database), reader, ExitStack() as stack:
            settings = {"type": "postgres", "url": url, "tables": ["public.orders"]}
            owner = stack.enter_context(self._start("sources", name, **settings))
            database.execute(FILL, (0, 0))
            wait_until(reader.poll)
            for number in range(1, kills + 1):
                standby = stack.enter_context(self._start("sources", name, **settings))
                wait_until(lambda: len(self.admin.describe_group(f"connect-{name}").members) == 2)
                killed_at = time.monotonic()
                owner.kill()
                database.execute(FILL, (number, number))
                wait_until(reader.poll)
                yield time.monotonic() - killed_at
                owner = standby


def _measure(loads: _Loads, repeats: int) -> Iterator[Row]:
    figures: dict[tuple[str, bool], list[float]] = defaultdict(list)
    for turn, load in itertools.product(range(repeats), (loads.changes, loads.lines, loads.sinks)):
        for is_peer in (turn % 2 == 1, turn % 2 == 0):
            for name, figure in load(is_peer).items():
                figures[name, is_peer].append(figure)
    for what, ours, peer, theirs, target in (
        ("PostgreSQL changes", "stream", "Debezium", "stream", ratio_at_least(1)),
        ("PostgreSQL snapshot", "snapshot", "Debezium", "snapshot", ratio_at_least(1)),
        ("tail, 200-byte lines", "lines", "FileStreamSource", "lines", ratio_at_least(0.6)),
        ("JSON to Parquet", "files", "FileStreamSink, as text", "files", ratio_at_least(0.7)),
        ("JSON to Delta", "delta", "FileStreamSink, as text", "files", None),
        ("JSON to SQL upserts", "sql", "Debezium's changes", "stream", ratio_at_least(2)),
        ("peak memory, PostgreSQL source", "memory", "Debezium", "memory", ratio_at_most(0.4)),
    ):
        samples = {what: Sample((*figures[ours, False],)), peer: Sample((*figures[theirs, True],))}
        unit = "MB" if ours == "memory" else "records/CPU s"
        yield compare(what, samples, unit, ours=what, baseline=peer, target=target)
    smaller = loads.changes(False, loads.count // 10)["memory"]
    yield Row("peak memory, with a tenth of the table and transaction", smaller, "MB")
    yield Row(
        "takeover after a kill, slowest of 5", max(loads.takeovers(5)), "s", target=at_most(5)
    )


def _measure_verify(loads: _Loads, repeats: int) -> Iterator[Row]:
    for kind in ("sql", "delta"):
        copied, verified = zip(*(loads.verification(kind) for _ in range(repeats)), strict=True)
        what = f"verify {loads.count:,} rows of a {kind} copy"
        samples = {what: Sample(verified), "its snapshot": Sample(copied)}
        yield compare(
            what, samples, "s", ours=what, baseline="its snapshot", target=ratio_at_most(1)
        )


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench connect", description=__doc__)
    parser.add_argument("--repeats", type=int, default=3, help="rounds of each load")
    parser.add_argument("--rows", type=int, default=600_000, help="rows in each backlog")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a floor is missed")
    parser.add_argument("--verify", action="store_true", help="measure `connect verify` instead")
    options = parser.parse_args(arguments)
    settings = {"rows": options.rows, "repeats": options.repeats}
    report = Report(
        "connect_verify" if options.verify else "connect", title="Connectors", options=settings
    )
    if not find_programs():
        print("the suite is skipped: PostgreSQL is not installed", file=sys.stderr)
        return 0
    with ExitStack() as stack:
        try:
            measure = _measure_verify if options.verify else _measure
            report.add(*measure(_Loads(stack, options.rows), options.repeats))
        except KafkaMissingError as error:
            print(f"the suite is skipped: {error}", file=sys.stderr)
            return 0
    return report.finish(save=options.record, strict=options.strict)
