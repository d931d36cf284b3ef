"""``hatch run bench pipeline PYTHON``: a copy of a table, compared with an earlier release.

The earlier release begins the pipeline, and then both continue it in turns, without a new snapshot.
A rate is changes per CPU second of a connector's processes over a backlog, without their start.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import psycopg
import tomli_w
from deltalake import DeltaTable
from deltalake.exceptions import TableNotFoundError

from bench.bench_connect import FILL, ORDERS
from bench.client import servers
from bench.report import Report, Sample, compare, ratio_at_least
from bench.setups import same_interpreter
from streambus_client import Admin, Consumer
from streambus_client.errors import GroupNotFoundError, TopicNotFoundError
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until

_TOPIC = "source.public.orders"
_STEP = 1000
"""The rows of a transaction. The first ones are also the only snapshot."""


def _cpu_s(pid: int) -> float:
    process = psutil.Process(pid)
    return sum(sum(each.cpu_times()[:2]) for each in (process, *process.children()))


class _Pipeline:
    def __init__(self, stack: ExitStack, partitions: int) -> None:
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._address = stack.enter_context(servers.broker())
        postgres = stack.enter_context(Postgres(autovacuum="off"))
        urls = postgres.create_database(), postgres.create_database()
        self._source, self._copy = (
            stack.enter_context(psycopg.connect(each, autocommit=True)) for each in urls
        )
        self._copy.execute(ORDERS)
        self._source.execute(ORDERS)
        self._admin, self._rows = stack.enter_context(Admin(self._address)), 0
        source = {"url": urls[0], "tables": ["public.orders"], "partitions": partitions}
        sink = {"topics": [_TOPIC], "mode": "cdc", "flush_ms": 1000}
        for kind, name, settings in (
            ("sources", "source", {"type": "postgres", **source}),
            ("sinks", "sql", {"type": "sql", "url": urls[1], **sink}),
            ("sinks", "delta", {"type": "delta", "path": "lake", **sink}),
        ):
            (self._folder / f"{name}.toml").write_text(tomli_w.dumps({kind: {name: settings}}))

    def _has_all(self, name: str) -> bool:
        if name == "source":  # its offsets include commit markers
            query = "select from pg_replication_slots where confirmed_flush_lsn >= %s::pg_lsn"
            with suppress(TopicNotFoundError):
                count = sum(each.latest for each in self._admin.offsets(_TOPIC))
                return count > self._rows and self._source.execute(query, self._lsn).rowcount > 0
        elif name == "sql":
            return self._copy.execute("select count(*) from orders").fetchone() == (self._rows,)
        else:
            with suppress(TableNotFoundError):
                files = DeltaTable(self._folder / "lake").get_add_actions()
                return sum(files["num_records"].to_pylist()) == self._rows
        return False

    def _has_joined(self, name: str) -> bool:
        with suppress(GroupNotFoundError):
            return bool(self._admin.describe_group(f"connect-{name}").members)
        return False

    def insert(self, count: int) -> None:
        """Build a backlog in the source's database."""
        for _ in range(count // _STEP):
            self._source.execute(FILL, (self._rows + 1, self._rows + _STEP))
            self._rows += _STEP
        self._lsn = self._source.execute("select pg_current_wal_flush_lsn()").fetchone()

    def catch_up(self, python: str, name: str) -> float:
        """Run one connector to the end of its backlog, and return its CPU seconds."""
        words = ["connect", "run", str(self._folder / f"{name}.toml"), "-b", self._address]
        with subprocess.Popen([python, "-m", "streambus_client", *words]) as process:
            try:
                wait_until(lambda: self._has_joined(name), timeout_s=600, pause_s=0.05)
                before_s = _cpu_s(process.pid)
                wait_until(lambda: self._has_all(name), timeout_s=600, pause_s=0.3)
                return _cpu_s(process.pid) - before_s
            finally:
                process.terminate()

    def turn(self, python: str, count: int) -> dict[str, float]:
        """Continue with one release, and return the CPU seconds of each connector."""
        self.insert(count)
        return {name: self.catch_up(python, name) for name in ("source", "sql", "delta")}

    def repeated_rows(self) -> int:
        """How many more records the topic has than the table has rows."""
        with Consumer(self._address, _TOPIC, start="earliest") as consumer:
            return sum(each.record_count for each in consumer.batches(3)) - self._rows


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench pipeline", description=__doc__)
    parser.add_argument(
        "python", type=same_interpreter, help="the interpreter of an installed earlier release"
    )
    parser.add_argument("--repeats", type=int, default=3, help="turns of each release")
    parser.add_argument("--rows", type=int, default=100_000, help="changes in each turn")
    parser.add_argument("--partitions", type=int, default=3, help="partitions of the topic")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a floor is missed")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    options = parser.parse_args(arguments)
    settings = {"rows": options.rows, "repeats": options.repeats, "partitions": options.partitions}
    report = Report("pipeline", title="A pipeline across releases", options=settings)
    releases = {"earlier release": options.python, "now": sys.executable}
    with ExitStack() as stack:
        pipeline = _Pipeline(stack, options.partitions)
        pipeline.turn(options.python, _STEP)
        turns = [
            {name: pipeline.turn(python, options.rows) for name, python in releases.items()}
            for _ in range(options.repeats)
        ]
        if repeated := pipeline.repeated_rows():
            print(f"{repeated} rows were published again", file=sys.stderr)
            return 1
    for parts in (["source"], ["sql"], ["delta"], ["source", "sql", "delta"]):
        rates = {
            name: Sample(tuple(options.rows / sum(each[name][x] for x in parts) for each in turns))
            for name in releases
        }
        what, unit, floor = " + ".join(parts), "changes/CPU s", ratio_at_least(0.85)
        report.add(compare(what, rates, unit, ours="now", baseline="earlier release", target=floor))
    return report.finish(save=options.record, strict=options.strict)
