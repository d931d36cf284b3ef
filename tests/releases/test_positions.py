"""Today's connectors resume at the positions that a release stored, and repeat or skip nothing."""

import json
import os
import shutil
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pyarrow.parquet as pq
import pytest
import time_machine
from deltalake import DeltaTable

from streambus_broker.demo.cluster import local_addresses
from streambus_connect import Limits
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_connect._postgres.position import parse_position
from streambus_connect._runtime.checkpoints import stored_position
from streambus_connect._runtime.cluster import Cluster, retained_offsets
from streambus_connect._runtime.markers import MarkerReader
from streambus_connect._runtime.task import Task
from streambus_connect._tail.position import decode_position
from tests.connect.endpoint import Endpoint
from tests.connect.pipeline import Running
from tests.releases import archive, positions, samples
from tests.releases.positions import COUNT
from tests.support.postgres import Postgres, find_programs
from tests.support.slices import sliced

RELEASES = [each for each in archive.RELEASES if "connectors" in archive.expected_of(each)]
ALL = list(range(3 * COUNT))


def restored_server(data):
    version = (data / "PG_VERSION").read_text().strip()
    if not find_programs():
        pytest.skip("PostgreSQL is not installed")
    server = Postgres()
    if (programs := Path(f"/usr/lib/postgresql/{version}/bin")).exists():
        server.programs = programs
    if f") {version}." not in server.run("pg_ctl", "--version"):
        server.folder.rmdir()
        pytest.skip(f"the sample needs PostgreSQL {version}")
    shutil.move(data, server.data)
    for each in (server.data, *server.data.rglob("*")):
        os.chown(each, server.folder.stat().st_uid, -1)
    return server


class Site(ExitStack):
    """The servers of a sample."""

    def open(self, folder):
        self.folder, self.hook = folder, self.enter_context(Endpoint())
        self.has_states = (folder / "states.toml").exists()  # from 0.9.0 on
        self.has_choices = (folder / "choices.toml").exists()  # from 0.10.0 on
        self.url = self.enter_context(restored_server(folder / "postgres")).url()
        brokers = samples.Brokers(folder, local_addresses(1), *samples.flags())
        self.brokers = self.enter_context(brokers).start()
        self.admin = self.enter_context(brokers.admin())
        for topic in positions.INTERRUPTED:
            self.admin.alter_topic(topic, config={"max_message_bytes": 2**20})

    def task(self, name):
        sections = (x for file in self.folder.glob("*.toml") for x in read_sections(file))
        [section] = [each for each in sections if each.name == name]
        return Task(load_connector(section), Cluster(self.brokers.address), self.admin)

    @contextmanager
    def running(self, name):
        running = Running(self.task(name))
        try:
            yield running
        finally:
            running.stop()

    def resume(self, name, count):
        with self.running(name) as running:
            running.wait_for_records(count)
        assert (running.status.records, running.status.tables) == (count, ())

    def values(self, topic):
        cluster = Cluster(self.brokers.address)
        batches = cluster.read(retained_offsets(self.admin, topic))
        return [json.loads(value) for each in batches for value in each.values]

    def numbers(self, topic):
        return [each.get("after", each)["id"] for each in self.values(topic)]


@pytest.fixture(scope="module", params=sliced(ci=[archive.LATEST], full=RELEASES))
def opened(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("sample")
    with Site() as site:
        site.open(archive.unpack(request.param, "positions", folder, archive.POSITIONS))
        yield site


@pytest.fixture
def site(opened, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", opened.url)
    monkeypatch.setenv("HOOK_URL", opened.hook.url)
    monkeypatch.setenv("AT_TYPE", "timestamp(s)")
    monkeypatch.chdir(opened.folder)
    return opened


def check_copies(site):
    """The source still withholds a renamed column, and both sinks know their tables' columns."""
    markers = MarkerReader(site.task("replica"))
    markers.refresh()
    [marker] = markers.by_topic["people.public.people"]
    assert (marker.phase, marker.is_repeat) == ("complete", True)
    positions.sql(site.url, "alter table people drop age")
    positions.sql(site.url, "insert into people values (2, 'Bob', 'hush')")
    with site.running("people"), site.running("replica") as replica, site.running("lake") as lake:
        rows = [(1, "Ada"), (2, "Bob")]
        replica.wait(lambda: positions.sql(site.url, "table replica order by id") == rows)
        lake.wait(lambda: [x.name for x in DeltaTable("lake").schema().fields] == ["id", "name"])
        keys = positions.json_of_commands(site.brokers)  # which verifies both copies
    assert replica.status.tables == lake.status.tables == ()
    assert set(keys) >= set(json.loads(Path("commands.json").read_text()))


def check_backlog(site):
    positions.sql(site.url, "grant select on tenant_box to tenant")
    site.resume("backlog", COUNT)
    assert site.numbers("events") == ALL[:COUNT]


def check_choices(site):
    """The column still waits, and the sink keeps its table and the truncated partition's row."""
    position = stored_position(site.task("sales"))
    assert parse_position(position).has_plain_times
    markers = MarkerReader(site.task("routed"))
    markers.refresh()
    [marker] = markers.by_topic["sales.sales.visits"]
    assert (marker.has_moved, marker.keeps_rows) == (True, True)
    positions.sql(site.url, "insert into sales.visits values (2, '2026-03-06', 'hush', 'hush')")
    with site.running("sales"), site.running("routed") as routed:
        query = "select id from public.visits order by id"
        routed.wait(lambda: positions.sql(site.url, query) == [(0,), (1,), (2,)])
    assert site.values("sales.sales.visits")[-1]["after"] == {"id": 2, "day": "2026-03-06"}
    query = "select topic from streambus_offsets where connector like 'routed/%'"
    assert positions.sql(site.url, query) == [('["visits"]',)]


def check_gap_and_continued_column(site):
    cursors = decode_position(stored_position(site.task("rotated"))).files
    assert sorted(each.is_suspect for each in cursors) == [False, True]
    with site.brokers.producer() as producer:
        producer.send("rotated", b'{"at": 2}')
    site.resume("parquet", 1)
    rows = [
        x for file in Path().glob("parquet/*/*.parquet") for x in pq.read_table(file).to_pylist()
    ]
    assert sorted(str(x["at"] or x["at_2"].second) for x in rows) == ["1", "2", "noon"]


def test_postgres_continues_a_table_and_an_outbox(site):
    for table in ("orders", "box"):
        positions.insert(site.url, table, 2 * COUNT, 3 * COUNT)
    site.resume("shop", 4 * COUNT)
    assert site.numbers("shop.public.orders") == site.numbers("outbox.event.order") == ALL
    assert stored_position(site.task("shop"))["pending"] == []
    if site.has_states:
        check_copies(site)
        check_backlog(site)
    if site.has_choices:
        check_choices(site)


def test_postgres_continues_inside_a_snapshot(site):
    assert stored_position(site.task("snapshot"))["cursor"]["rows"] == COUNT
    site.resume("snapshot", 3 * COUNT)
    for table in ("copied", "waiting"):
        assert site.numbers(f"snapshot.public.{table}") == ALL[: 2 * COUNT]


def test_postgres_continues_inside_a_transaction(site):
    assert stored_position(site.task("transaction"))["changes"] == COUNT - 1
    positions.insert(site.url, "streamed", 2 * COUNT, 3 * COUNT)
    site.resume("transaction", 2 * COUNT)
    assert site.numbers("transaction.public.streamed") == ALL


def test_tail_and_its_sql_and_http_sinks_continue(site):
    # Unpacking has changed the file's inode and real path, so it can only count as a rotated copy.
    Path("logs/app.log").rename("logs/app.log.1")
    positions.append_lines(site.folder, 2 * COUNT, 3 * COUNT)
    site.admin.delete_group("connect-sql")  # so that only the offsets table has the position
    for name in ("tail", "sql", "http"):
        site.resume(name, 2 * COUNT)
    assert site.numbers("lines") == ALL
    assert positions.sql(site.url, "table lines order by id") == list(zip(ALL))
    assert [json.loads(each)["id"] for each in site.hook.accepted()] == ALL[COUNT:]
    if site.has_states:
        check_gap_and_continued_column(site)


def test_schedule_continues_after_its_last_tick(site):
    task, year = site.task("schedule"), int(site.values("ticks")[-1]["time"][:4])
    position, later = stored_position(task), datetime(year + 2, 6, 1, tzinfo=UTC)
    with time_machine.travel(later.timestamp()), task.plugin() as source:
        source.open(position)
        ticks = [json.loads(each.value)["time"] for each in source.read(Limits())[0]]
    assert ticks == [f"{year + each}-01-01T00:00:00+01:00" for each in (1, 2)]
