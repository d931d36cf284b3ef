"""Spark, Flink and ClickHouse run the examples of their guide, and no value changes on the way.

An engine parses each field into a column of its own type, and writes it back as JSON. A typed
consumer compares that with the objects that were sent, and with the rows that PostgreSQL holds.
"""

import json
import sys
from contextlib import ExitStack, contextmanager
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from itertools import pairwise
from uuid import UUID

import psycopg
import pytest
from psycopg.rows import dict_row

from streambus_client import Consumer, Json, Producer
from tests.kafka.conftest import Site
from tests.kafka.engines import (
    blocks,
    installed,
    prepare_topics,
    start_clickhouse,
    start_flink,
    start_spark,
)
from tests.support.postgres import Postgres, find_programs
from tests.support.slices import full_only
from tests.support.teams import add_printed_grants

pytestmark = pytest.mark.timeout(3600)

CHANGES = "shop.public.orders"
PREFIXES = ("orders", "large-orders", "current-orders", "shop.", "spark-", "flink", "clickhouse-")
INDIA = timezone(timedelta(hours=5, minutes=30))
FIELDS = ("total", "due_day", "due_time", "printed", "paid", "note")
ROWS = [
    (
        Decimal("123456789012345678.91"),  # more digits than a double has
        date(2024, 2, 29),
        time(12, 30, 1, 123456),
        datetime.fromisoformat("2026-03-29T02:30:00.000001"),  # the engine's zone skips this hour
        datetime(2026, 10, 25, 0, 30, 0, 654321, UTC),  # and has this one twice
        'Grüße, "東京" \\ 🚌\n',
    ),
    (
        Decimal("100.00"),
        date(1969, 12, 31),
        time(0, 0),
        datetime.fromisoformat("1969-12-31T23:59:59.5"),
        datetime(2040, 1, 1, 1, 0, tzinfo=INDIA),
        "",
    ),
    (Decimal("1000.10"), None, None, None, None, None),
    (Decimal("99.99"), date(2026, 3, 4), time(23, 59, 59, 999000), None, None, "small"),
    (Decimal("-0.01"), None, None, None, None, "null"),
    (None,) * 6,
]


def rows(first_id):
    """The rows, each with a UUID that uses all of its digits."""
    return [
        {"id": UUID(int=(2**128 - 1) // number), **dict(zip(FIELDS, row, strict=True))}
        for number, row in enumerate(ROWS, first_id)
    ]


DELETED = [rows(1)[3]["id"], rows(11)[3]["id"]]


def insert(database, added):
    values = ", ".join(f"%({name})s" for name in ("id", *FIELDS))
    for row in added:
        database.execute(f"insert into orders values ({values})", row)


def change(database):
    """Insert rows, rotate the values of three copied rows, and delete one of each kind."""
    insert(database, rows(11))
    assignments = ", ".join(f"{name} = %({name})s" for name in FIELDS)
    for row, following in pairwise([*rows(1)[:3], rows(1)[0]]):
        values = following | {"id": row["id"]}
        database.execute(f"update orders set {assignments} where id = %(id)s", values)
    database.execute("delete from orders where id = any(%s)", [DELETED])


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """A broker with the guide's two inputs. ``table`` has PostgreSQL's rows after all changes."""
    if not find_programs():
        pytest.skip("PostgreSQL is not installed")
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("engines")
        site = Site(stack, folder, 1, "--default-partitions", "3", prefixes=PREFIXES)
        url = stack.enter_context(Postgres()).url()
        database = stack.enter_context(psycopg.connect(url, autocommit=True, row_factory=dict_row))
        database.execute(*blocks("Prepare the topics", "sql"))
        insert(database, rows(1))
        (site.folder / "connect.toml").write_text(*blocks("Prepare the topics", "toml"))
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("SHOP_URL", url)
        add_printed_grants(site.admin, folder / "connect.toml", site.native[0])
        connect = "-m", "streambus_client", "-b", *site.native, "connect", "run", "connect.toml"
        source = site.start(sys.executable, *connect)
        site.wait(lambda: CHANGES in [x.name for x in site.admin.list_topics()], "the topic")
        with Consumer(site.native, CHANGES, start="earliest", security=site.team) as consumer:
            changes = []

            def count(operation):
                values = [record.value for record in consumer.poll(timeout=0.1)]
                changes.extend(json.loads(value)["op"] for value in values if value)
                return changes.count(operation)

            site.wait(lambda: count("r") == len(ROWS), "the snapshot")
            change(database)
            site.wait(lambda: [count(each) for each in "cud"] == [6, 3, 2], "the changes")
        source.stop()
        site.table = database.execute("select * from orders").fetchall()
        site.wait_s_max = 1500  # Spark starts for many minutes with a tenth of a core
        yield site


@contextmanager
def running(request, engine, start, partitioner, sent):
    """Send rows to new typed topics, start an engine, and check what it writes to ``large-orders``.

    Gives the site, the variables of the guide's first program, and the engine's process.
    """
    installed(engine)
    site = request.getfixturevalue("shop")
    with ExitStack() as stack:
        guide = prepare_topics(site, partitioner)
        for topic in (guide.orders, guide.large_orders, guide.current_orders):
            stack.callback(site.admin.delete_topic, topic)
        with Producer(site.native, security=site.team) as producer:
            for row in sent:
                producer.send(guide.orders, guide.Order(**row), key=str(row["id"]))
        job = start(site)
        stack.callback(job.kill)
        large = [row for row in [dict(guide.order), *sent] if (row["total"] or 0) >= 100]
        check_topic(site, guide, guide.large_orders, by_id(large))
        yield site, guide, job


def by_id(found):
    return {row["id"]: row for row in found}


def notes(latest):
    """Tells whether everything has arrived, because each update changes its row's note."""
    return {key: row and [row["note"]] for key, row in latest.items()}


def check_topic(site, guide, topic, expected):
    """These are the last values of the keys, each in the partition of a native producer."""
    latest, partitions = {}, {}
    options = {"start": "earliest", "isolation": "committed", "security": site.team}
    with Consumer(site.native, topic, **options) as consumer:

        def is_complete():
            for record in consumer.poll(timeout=0.1):
                latest[UUID(record.key)] = record.value and dict(record.value)
                partitions[record.key] = record.partition
            return notes(latest) == notes(expected)

        site.wait(is_complete, topic.name)
    assert latest == expected
    with Producer(site.native, security=site.team) as producer:
        native = {key: producer.send(topic, guide.order, key=key).partition for key in partitions}
    assert partitions == native


@full_only
def test_spark_keeps_every_value(request):
    with running(request, "Spark", start_spark, "murmur2", rows(21)) as (site, guide, _):
        check_topic(site, guide, guide.current_orders, by_id(site.table) | dict.fromkeys(DELETED))


@full_only
def test_flink_keeps_every_value(request):
    start = partial(start_flink, sql="\n".join(blocks("Flink", "sql")))
    in_utc = [row | {"paid": row["paid"] and row["paid"].astimezone(UTC)} for row in rows(21)]
    with running(request, "Flink", start, "murmur2", in_utc) as (site, guide, _):
        check_topic(site, guide, guide.current_orders, by_id(site.table) | dict.fromkeys(DELETED))


def test_clickhouse_keeps_every_value(request):
    with running(request, "ClickHouse", start_clickhouse, "crc32", rows(21)) as (site, guide, job):
        decode, expected = Json(guide.Order).decode, by_id(site.table)

        def complete_tables():
            tables = (
                by_id(dict(decode(json.dumps(row).encode())) for row in event["rows"])
                for event in job.events("table")
            )
            return [table for table in tables if notes(table) == notes(expected)]

        site.wait(complete_tables, "every change")
        assert complete_tables()[-1] == expected
