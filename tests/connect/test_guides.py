"""Follows the guides word by word. `hatch run drills` repeats the pipeline's faults more often."""

import json
import os
import re
import subprocess
import sys
import tomllib
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

import psycopg
import pyarrow as pa
import pytest
from deltalake import DeltaTable, QueryBuilder
from deltalake.exceptions import TableNotFoundError
from psycopg.rows import dict_row

from streambus_client import Consumer
from streambus_connect.testing import ConnectProcess
from tests.broker.secured import Certificates
from tests.connect.commands import connect as run_command
from tests.connect.commands import rows as command_rows
from tests.connect.endpoint import Endpoint
from tests.connect.pipeline import Pipeline
from tests.kafka.conftest import Site
from tests.repository.conftest import ROOT
from tests.support.postgres import Postgres, find_programs
from tests.support.teams import Team, add_printed_grants, log_in, prefix_grants
from tests.support.waiting import wait_until

KEYS = {"accounts": "aid", "branches": "bid", "tellers": "tid", "history": "id"}
IS_DRILL = bool(os.environ.get("STREAMBUS_TEST_DRILLS"))


def blocks(page, language):
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def shell(script):
    subprocess.run(["bash", "-e", "-o", "pipefail", "-c", script], check=True, timeout=200)


@pytest.fixture
def team():
    with Team("shop.") as running:
        yield running


@pytest.fixture
def pipeline(team, tmp_path):
    with Pipeline(team, tmp_path, team.security) as opened:
        yield opened


def query(url, statement):
    with psycopg.connect(url, row_factory=dict_row) as connection:
        return connection.execute(statement).fetchall()


def delta_rows(path, statement):
    with suppress(TableNotFoundError):
        result = QueryBuilder().register("t", DeltaTable(path)).execute(statement)
        return pa.table(result.read_all()).to_pylist()
    return []


def comparable(rows):
    """Delta lacks columns that are always null, and holds times as ISO 8601 text."""
    for row in rows:
        if isinstance(time := row.get("mtime"), str):
            row["mtime"] = datetime.fromisoformat(time).replace(tzinfo=None)
    return [{name: value for name, value in row.items() if value is not None} for row in rows]


def test_plugin_guide_passes_its_crash_test(team, tmp_path, monkeypatch, capsys):
    plugin, test = blocks("docs/connect/plugins.md", "python")
    (tmp_path / "inbox.py").write_text(plugin)
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path)
    exec(test, names := {})
    team.grant(*prefix_grants("inbox", "connect-inbox", "_connect.checkpoints.inbox"))
    names["test_inbox"](team.broker, tmp_path / "run")
    assert team.records("inbox")
    assert capsys.readouterr().err.count("left out for lack of the grant") == 1


def test_tour_pipeline(team, pipeline, database, monkeypatch):
    [text] = blocks("docs/tour.md", "toml")
    assert len(text.splitlines()) <= 12
    (pipeline.folder / "connect.toml").write_text(text + "flush_ms = 100\n")
    monkeypatch.setenv("SHOP_URL", database.url)
    database.execute(
        "create table orders (id int primary key, price numeric(10, 2), day date, seen timestamp,"
        " paid timestamptz); insert into orders select id, 9.50, '2026-03-04', '2026-03-04 05:06',"
        " '2026-03-04 05:06+00' from generate_series(1, 2) id"
    )
    add_printed_grants(team.admin, pipeline.folder / "connect.toml", team.address)
    pipeline.process(pipeline.folder / "connect.toml")
    pipeline.records("shop.public.orders", 2)
    database.execute("delete from orders where id = 1")
    table = pipeline.folder / "lake/orders"
    wait_until(lambda: delta_rows(table, "select id from t") == [{"id": 2}], pause_s=0.2)
    assert delta_rows(table, "select * from t") == query(database.url, "select * from orders")


def test_other_types_work_with_only_the_printed_grants(team, pipeline, monkeypatch):
    def example(page, **changes):
        [section] = tomllib.loads(blocks(f"docs/connect/{page}.md", "toml")[0]).values()
        return {name: settings | changes for name, settings in section.items()}

    def bodies():
        return {each.body for each in endpoint.requests}

    team.grant()
    monkeypatch.setenv("WEBHOOK_SECRET", "whsec_" + "A" * 44)
    (pipeline.folder / "access.log").write_text("good\nbad\n")
    endpoint, topics = pipeline.enter_context(Endpoint()), ["logs", "jobs"]
    endpoint.respond = lambda request: (400 if request.body == b"bad" else 200, {}, b"")
    file = pipeline.file(
        "all",
        sources=example("tail", paths=["*.log"])
        | example("schedule", cron="* * * * * *", value="tick"),
        sinks=example("files", topics=topics, format="lines", flush_ms=100)
        | example("http", topics=topics, url=endpoint.url),
    )
    add_printed_grants(team.admin, file, team.address)
    assert command_rows(pipeline, "check", file) == []
    process = pipeline.process(file)
    wait_until(lambda: bodies() == {b"good", b"bad", b"tick"}, pause_s=0.2)
    assert [each.value for each in team.records("billing.dead", count=1)] == [b"bad"]
    wait_until(lambda: len({x.parts[-3] for x in pipeline.folder.glob("lake/*/*/*.txt")}) == 2)
    assert process.stop() == 0
    for status in command_rows(pipeline, "status", file):
        assert (status["state"], status["error"]) == ("stopped", None)
        assert status["records"]
        assert not [each for each in status["warnings"] if "grant" in each]
        reset = ("reset", file, status["name"], "--to", "latest", "--yes")
        assert "grant" not in run_command(pipeline, *reset)


@pytest.mark.timeout(1800 if IS_DRILL else 600)
@pytest.mark.skipif(not find_programs(), reason="PostgreSQL is not installed")
def test_pgbench_reaches_a_database_and_delta_through_faults(tmp_path, monkeypatch):
    create, check, run, watch, add_column, remove = blocks("docs/connect/README.md", "sh")
    assert run == "streambus connect run connect.toml\n"
    monkeypatch.chdir(tmp_path)
    Path("connect.toml").write_text(*blocks("docs/connect/README.md", "toml"))
    with ExitStack() as stack:
        certificates, server = Certificates(tmp_path), stack.enter_context(Postgres())
        site = Site(stack, tmp_path, 3, certificates=certificates)
        log_in(monkeypatch, team := certificates.user("team"))
        brokers = ",".join(site.native)
        shop, copy = server.create_database(), server.create_database()
        path = f"{Path(sys.executable).parent}:{server.programs}:{os.environ['PATH']}"
        variables = {"SHOP_URL": shop, "COPY_URL": copy, "STREAMBUS_BROKERS": brokers, "PATH": path}
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

        def connect():
            return stack.enter_context(ConnectProcess("connect.toml", brokers))

        def write():
            rate = "200" if IS_DRILL else "10"
            return site.start("pgbench", "-n", "-c", "2", "-T", "1800", "-R", rate, shop)

        def catch_up(*, lake=True):
            counting = "select count(*) as n from"
            [goal] = query(shop, f"{counting} pgbench_history")

            def has_passed():
                found = query(copy, f"{counting} pgbench_history")
                if lake:
                    found += delta_rows("lake/shop.public.pgbench_history", f"{counting} t")
                return len(found) == 1 + lake and all(each["n"] > goal["n"] for each in found)

            wait_until(has_passed, timeout_s=300, pause_s=0.3)

        def is_equal(table):
            order = f"order by {KEYS[table]}"
            rows = query(shop, statement := f"select * from pgbench_{table} {order}")
            lake = delta_rows(f"lake/shop.public.pgbench_{table}", f"select * from t {order}")
            return query(copy, statement) == rows and comparable(lake) == comparable(rows)

        def has_ended():
            """A task that was killed while it retried keeps that state until its report expires."""
            command = "streambus connect status connect.toml shop -o json"
            statuses = json.loads(subprocess.check_output(command.split()))
            return all(each["state"] in ("stopped", "lost") for each in statuses)

        shell(create)
        if not IS_DRILL:
            query(shop, "delete from pgbench_accounts where aid > 5000 returning aid")
        add_printed_grants(site.admin, "connect.toml", brokers)
        shell(check)
        running = [connect()]
        wait_until(lambda: query(copy, "select from pgbench_accounts limit 1"), pause_s=0.1)
        writer = write()  # after an earlier change, sinks would wait for the snapshot's end
        running.pop().kill()  # usually within the snapshot
        running += [connect() for _ in range(1 + IS_DRILL)]
        for turn in range(6 if IS_DRILL else 1):
            catch_up(lake=IS_DRILL)
            site.wait(lambda: site.admin.cluster_health().can_lose_broker, "brokers are in sync")
            broker = site.servers[(site.coordinator_of("connect-shop") - 1 + turn) % 3 + 1]
            broker.kill()
            catch_up(lake=False)
            broker.start()
            server.stop("fast" if turn % 2 else "immediate")
            writer.kill()
            server.start()
            writer = write()
            if turn == 0:
                shell(add_column)
            catch_up()
            running.pop(0).kill()
            running.append(connect())
        writer.kill()
        shell(watch)
        for table in KEYS:
            wait_until(lambda table=table: is_equal(table), table, pause_s=3)
        assert query(copy, "select distinct note from pgbench_tellers") == [{"note": "new"}]
        assert [each.stop() for each in running] == [0] * len(running)
        wait_until(has_ended, timeout_s=60, pause_s=1)
        shell(remove)
        assert not query(shop, "select from pg_replication_slots")

        # Upserts would hide a duplicate, so count in the topic too.
        history = "shop.public.pgbench_history"
        with Consumer(brokers, history, start="earliest", security=team) as consumer:
            batches = consumer.batches(until="end")
            changes = [json.loads(value) for batch in batches for value in batch.values]
        assert len({(each["op"], each["after"]["id"]) for each in changes}) == len(changes)
        print(query(shop, "select count(*) as transactions from pgbench_history"))
