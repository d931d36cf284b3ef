"""Wagtail's migrations run under writes, and both copies follow without a manual step."""

import os
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random

import psycopg
import pytest
from deltalake import DeltaTable
from psycopg.conninfo import conninfo_to_dict

from tests.connect.commands import rows, wait_for
from tests.connect.conftest import Database

REQUIREMENTS = ("wagtail==8.1.1", "django==5.2.*", "psycopg[binary]")
# Migrations interpret the rows of the omitted tables, or expect them to be empty.
_TABLES = """
    select tablename from pg_tables where schemaname = 'public'
        and tablename !~ '^django_(migr|content)|permission|_(group|collection|locale|site)$'
        and tablename !~ '_(indexentry|editorspick|searchpromotion)$'
"""
_COLUMNS = """
    select quote_ident(attname), atttypid::regtype::text, (
        select format('(select max(%%I) from %%s)', r.attname, confrelid::regclass)
        from pg_constraint join pg_attribute r on (r.attrelid, r.attnum) = (confrelid, confkey[1])
        where conrelid = a.attrelid and conkey = array[a.attnum] limit 1)
    from pg_attribute a
    where attrelid = %s::regclass and attnum > 0 and not attisdropped and attidentity = ''
"""
_CONTENT = """'{{"title": "{}", "content_type": 1}}'"""
_VALUES = {
    "boolean": "{} % 2 = 0",
    "timestamp with time zone": "now()",
    "date": "current_date",
    "uuid": "gen_random_uuid()",
    "text": _CONTENT,  # migrations convert some of these to jsonb
    "jsonb": _CONTENT,
}
_DEFINITIONS = """
    select table_name, column_name, udt_name, character_maximum_length, is_nullable
    from information_schema.columns where table_schema = 'public' and table_name !~ '^streambus'
"""


def write(connection, random, table, number):
    """Change one row, with the columns that the table has now. Return the verb and row count."""
    connection.execute(f"lock {table} in row exclusive mode")
    values = {
        name: reference or _VALUES.get(kind, "'{}'").format(number)
        for name, kind, reference in connection.execute(_COLUMNS, [table])
    }
    values = values or {"id": "default"}
    if table.endswith(("revision", "workflowstate")):  # for a while, no foreign key keeps its page
        values |= dict.fromkeys(values.keys() & {"page_id", "object_id"}, "'2'")
    name, last = random.choice(sorted(values)), f"ctid = (select max(ctid) from {table})"
    last += " and id > 2" * (table == "wagtailcore_page")  # keeps the root and the home page
    statements = [
        f"insert into {table} ({', '.join(values)}) values ({', '.join(values.values())})",
        f"update {table} set {name} = {values[name]} where {last}",
        f"delete from {table} where {last}",
    ]
    [statement] = random.choices(statements, [3, 3, 1])
    return {statement.split()[0]: connection.execute(statement).rowcount}


def migrate_under_writes(python, url):
    parts = conninfo_to_dict(url).items()
    variables = {"PG" + x.replace("dbname", "database").upper(): y for x, y in parts}
    command, done = [python, "-I", Path(__file__).with_name("wagtail_site.py")], Counter()
    with (
        psycopg.connect(url, autocommit=True, options="-c lock_timeout=100") as connection,
        subprocess.Popen(command, env=os.environ | variables) as process,
    ):
        random = Random(0)
        while process.poll() is None:
            for [table] in random.choices(connection.execute(_TABLES).fetchall(), k=4):
                with suppress(psycopg.DatabaseError):  # a migration or a constraint may refuse it
                    with connection.transaction():
                        count = write(connection, random, table, 1000 + done.total())
                    done.update(count)
            time.sleep(0.2)
    assert process.returncode == 0
    return done


@pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="minutes: hatch run drills")
@pytest.mark.timeout(1800)
def test_copies_follow_wagtails_migrations(pipeline, postgres, database, tmp_path):
    uv, python = [sys.executable, "-m", "uv", "--quiet"], tmp_path / "venv/bin/python"
    subprocess.run([*uv, "venv", "--python", sys.executable, tmp_path / "venv"], check=True)
    subprocess.run([*uv, "pip", "install", "--python", python, *REQUIREMENTS], check=True)
    database.execute("create table visits (id int primary key)")  # a source needs one table
    copy = Database(postgres.create_database())
    sink = {"topics": ["cms.*"], "mode": "cdc", "follow_migrations": True}
    file = pipeline.file(
        "wagtail",
        sources={"cms": {"type": "postgres", "url": database.url, "tables": ["public.*"]}},
        sinks={
            "copy": {"type": "sql", "url": copy.url, **sink},
            "lake": {"type": "delta", "path": "lake/{topic}", "flush_ms": 10_000, **sink},
        },
    )
    pipeline.process(file)
    wait_for(pipeline, file, "cms", state="running")

    done = migrate_under_writes(python, database.url)
    [(migration_count,)] = database.execute("select count(*) from django_migrations")
    print(f"{migration_count} migrations under {dict(done)}")
    assert migration_count > 150
    assert min(done[each] for each in ("insert", "update", "delete")) > 10

    results, definitions = rows(pipeline, "verify", file), set(database.execute(_DEFINITIONS))
    tables = {f"public.{each[0]}" for each in definitions}
    print(f"{len(tables)} tables, {sum(each['rows'] for each in results) // 2} rows")
    found = {
        (x["sink"], x["table"], x["result"], *x["ignored_columns"])
        for x in results
        if x["table"] in tables
    }
    assert found == {(x, y, "equal") for x in ("copy", "lake") for y in tables}
    assert set(copy.execute(_DEFINITIONS)) == definitions
    for table in tables:
        query = f"select to_jsonb(r) from {table} r order by 1"
        assert copy.execute(query) == database.execute(query)
    for name in ("cms", "copy"):
        wait_for(pipeline, file, name, state="running", tables=[])
    kept = wait_for(pipeline, file, "lake", state="running", lag=0)["tables"]
    assert {each["reason"] for each in kept} <= {"dropped"}  # Delta keeps such tables

    copy.execute("update wagtailcore_page set title = 'planted' where id = 1")
    pages = DeltaTable(pipeline.folder / "lake/cms.public.wagtailcore_page")
    pages.update(new_values={"slug": "planted"}, predicate="id = 2")
    results = rows(pipeline, "verify", file, code=8)
    assert [
        (each["sink"], each["table"], row["key"], row["columns"])
        for each in results
        for row in each["differences"]
    ] == [
        ("copy", "public.wagtailcore_page", {"id": 1}, ["title"]),
        ("lake", "public.wagtailcore_page", {"id": 2}, ["slug"]),
    ]
