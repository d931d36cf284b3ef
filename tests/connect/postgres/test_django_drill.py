"""A pipeline of an earlier release is upgraded, and Django then migrates under traffic."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from streambus_client import Consumer
from tests.connect.commands import rows, wait_for
from tests.connect.conftest import Database
from tests.releases.archive import connectors_of
from tests.support.waiting import wait_until

ORDERS = int(os.environ.get("STREAMBUS_TEST_ORDERS", "1000000"))
TABLES = ("auth_user", "shop_order", "shop_product", "shop_coupon")
_WAIT_FOR_CONNECTORS = """
    select coalesce(max(extract(epoch from clock_timestamp() - waitstart)), 0)::float
    from pg_locks join pg_stat_activity waiter using (pid)
    join pg_stat_activity holder on holder.pid = any(pg_blocking_pids(waiter.pid))
    where not granted and waiter.application_name = 'site' and holder.application_name <> 'site'
        and holder.backend_type <> 'autovacuum worker'
"""


def run_site(url, folder, *arguments):
    """Return the site's output, and the longest wait of a query or migration for a connector."""
    parts = (conninfo_to_dict(url) | {"appname": "site"}).items()
    variables = os.environ | {"PG" + x.replace("dbname", "database").upper(): y for x, y in parts}
    command = [sys.executable, "-I", Path(__file__).with_name("django_site.py"), *arguments]
    with (
        psycopg.connect(url, autocommit=True) as connection,
        subprocess.Popen(command, env=variables, cwd=folder, stdout=subprocess.PIPE) as process,
    ):
        wait_s = 0.0
        while process.poll() is None:
            wait_s = max(wait_s, *connection.execute(_WAIT_FOR_CONNECTORS).fetchone())
            time.sleep(0.05)
        assert process.returncode == 0
        return process.stdout.read(), wait_s


def create_copy(postgres, database):
    """Release 0.8.0 creates no tables."""
    copy = Database(postgres.create_database())
    for table in TABLES[:3]:
        [[columns]] = database.execute(
            "select string_agg(attname || ' ' || format_type(atttypid, atttypmod), ', ')"
            " from pg_attribute"
            " where attrelid = %s::regclass and attnum > 0 and attname <> 'password'",
            [table],
        )
        copy.execute(f"create table {table} ({columns}, primary key (id))")
    return copy


def content(database):
    query = "select count(*), sum(hashtextextended((to_jsonb(r) - 'password')::text, 0)) from {} r"
    return {each: database.execute(query.format(each)) for each in TABLES}


def topics_with(pipeline, text):
    names = [each.name for each in pipeline.admin.list_topics() if not each.name.startswith("__")]
    found = set()
    with Consumer(pipeline.address, names, start="earliest", isolation="uncommitted") as consumer:
        while records := consumer.poll(timeout=10):
            found |= {x.topic for x in records if text in repr((x.key, x.value, x.headers))}
    return found


@pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="minutes: hatch run drills")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("release", ["0.8.0", "0.9.0"])
def test_migrations_block_reveal_and_lose_nothing(
    release, pipeline, postgres, database, tmp_path, monkeypatch
):
    run_site(database.url, tmp_path, "install", str(ORDERS))
    copy = create_copy(postgres, database)
    source = {
        "type": "postgres",
        "url": database.url,
        "tables": ["public.auth_user", "public.shop_*"],
        "exclude_columns": ["public.auth_user.password"],
    }
    sink = {"topics": ["site.*"], "mode": "cdc"}

    def write_file():
        sinks = {
            "copy": {"type": "sql", "url": copy.url, **sink},
            "lake": {"type": "delta", "path": "lake/{topic}", "flush_ms": 10_000, **sink},
        }
        return pipeline.file("site", sources={"site": source}, sinks=sinks)

    def has_caught_up():
        tasks = rows(pipeline, "status", file)
        copying = any(x["phase"] == "copying" for each in tasks for x in each["tables"])
        return not copying and all(x["lag"] == 0 for x in tasks if x["kind"] == "sink")

    def questions():
        return [x for each in rows(pipeline, "status", file) for x in each["tables"]]

    file = write_file()
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(connectors_of(release, tmp_path)))
        process = pipeline.process(file)
    count = "select count(*) from shop_order"
    wait_until(lambda: copy.execute(count) == [(ORDERS,)], "the first copy", 1200, pause_s=3)
    wait_until(has_caught_up, "the first copy", 600, pause_s=3)
    assert process.stop() == 0

    sink["follow_migrations"] = True
    process = pipeline.process(write_file())
    database.execute("update shop_product set name = 'upgraded' where id = 1")
    upgraded = "select 1 from shop_product where name = 'upgraded'"
    wait_until(lambda: copy.execute(upgraded), "the upgrade", 300, pause_s=1)
    output, wait_s = run_site(database.url, tmp_path, "migrate")
    traffic = json.loads(output)
    print(f"{traffic}; longest wait for a connector: {wait_s:.2f} s")
    applied = database.execute("select count(*) - 1 from django_migrations where app = 'shop'")
    assert applied == [(20,)]
    assert traffic["requests"] > 100

    database.execute("update auth_user set nickname = 'nick', verified = now() where id < 10")
    verified = "select 1 from auth_user r where to_jsonb(r) ->> 'verified' is not null"
    wait_until(lambda: copy.execute(verified) and has_caught_up(), "the copies", 1200, pause_s=3)
    asked = questions()
    print(asked)
    if release == "0.9.0":  # 0.8.0 published new columns
        assert [(x["table"], x["phase"]) for x in asked] == [("public.auth_user", "withheld")]
        assert "public.auth_user.nickname" in asked[0]["remedy"]
        assert process.stop() == 0
        source["columns"] = ["*", "public.auth_user.nickname"]
        process = pipeline.process(write_file())
        wait_for(pipeline, file, "site", state="running", tables=[])
    else:
        assert not asked

    expected = content(database)
    wait_until(lambda: content(copy) == expected, "equal tables", 300, pause_s=10)
    results = {(x["sink"], x["table"], x["result"]) for x in rows(pipeline, "verify", file)}
    assert results == {(x, f"public.{y}", "equal") for x in ("copy", "lake") for y in TABLES}
    assert not questions()
    assert process.stop() == 0
    pipeline.produce("control", [database.execute("select password from auth_user")[0][0].encode()])
    assert topics_with(pipeline, "md5$") == {"control"}
    assert max(wait_s, traffic["longest_query_s"]) < 1
