"""Native connectors continue where those of a real Kafka Connect worker stopped."""

import json

import psycopg
import pytest

from streambus_broker.embedded import EmbeddedBroker
from tests.connect.pipeline import Pipeline
from tests.support.command_line import streambus
from tests.support.debezium import (
    FILE_SINK,
    FILE_SOURCE,
    JSON_CONVERTER,
    STRING_CONVERTER,
    ConnectWorker,
    debezium_config,
)
from tests.support.kafka import needs_toolchains
from tests.support.waiting import wait_until

pytestmark = needs_toolchains

TEXT = {"key.converter": STRING_CONVERTER, "value.converter": STRING_CONVERTER}
PLAIN_VALUES = {"value.converter": JSON_CONVERTER, "value.converter.schemas.enable": "false"}


@pytest.fixture(scope="module")
def broker():
    with EmbeddedBroker(kafka=True) as started:
        yield started


@pytest.fixture(scope="module")
def worker(broker, tmp_path_factory):
    folder, properties = tmp_path_factory.mktemp("worker"), {"offset.flush.interval.ms": 200}
    with ConnectWorker(folder, broker.kafka_address, properties) as started:
        yield started


@pytest.fixture
def pipeline(broker, tmp_path):
    with Pipeline(broker, tmp_path) as opened:
        yield opened


def convert(worker, pipeline, name):
    """Return the converted file, and the command's messages."""
    file = pipeline.folder / "connect.toml"
    options = ("--name", name, "--worker", str(worker.properties), "--output", str(file))
    done = streambus("migrate", "connectors", worker.url, "--positions", *options)
    print(messages := done.stderr.decode())
    return file, messages


def take_over(worker, pipeline, name):
    file, _ = convert(worker, pipeline, name)
    print(file.read_text(encoding="utf-8"))
    return pipeline.start(file)


def start_debezium(worker, pipeline, database, name, config=()):
    """Return once Debezium streams."""
    worker.create(name, debezium_config(database.url, name) | dict(config))
    pipeline.callback(worker.delete, name)
    streaming = "select 1 from pg_stat_replication where state = 'streaming'"
    wait_until(lambda: worker.task_states(name) and database.execute(streaming), pause_s=0.2)


@pytest.mark.parametrize("streamed", [0, 10], ids=["after its snapshot", "after changes"])
def test_idle_debezium_with_its_defaults(worker, pipeline, database, streamed):
    name = f"idle-{streamed}"
    pipeline.admin.create_topic(topic := f"{name}.public.t", partitions=5)
    database.execute(
        "create table t (id serial, code text default 'é/\"', token uuid default gen_random_uuid(),"
        " day date, price numeric(8, 2), at timestamp, primary key (code, id, token, day, price))"
    )
    insert = "insert into t (day, price, at) select now(), n, now() from generate_series(1, {}) n"
    database.execute(insert.format(20 - streamed))
    start_debezium(worker, pipeline, database, name)
    database.execute(insert.format(streamed))
    theirs = pipeline.records(topic, 20)
    file, messages = convert(worker, pipeline, name)
    assert "not stopped" in messages
    assert not file.exists()

    worker.stop(name)
    database.execute("update t set at = at")
    take_over(worker, pipeline, name).wait_for_records(20)

    def content(records):
        return {it.key: (it.partition, json.loads(it.value)["payload"]["after"]) for it in records}

    ours = [each for each in pipeline.records(topic, 40) if each not in theirs]
    assert [json.loads(each.value)["payload"]["op"] for each in ours] == ["u"] * 20
    assert min(each.key for each in ours) == min(each.key for each in theirs)
    assert content(ours) == content(theirs)


def test_debezium_inside_a_large_copy(worker, pipeline, database):
    """debezium/debezium#7531: the rows of a COPY share LSNs."""
    rows, topic = 30_000, "copy.public.t"
    pipeline.admin.create_topic(topic, partitions=3)
    database.execute("create table t (id int primary key)")
    slow = {"max.batch.size": 37, "max.queue.size": 50, "producer.override.buffer.memory": 65536}
    start_debezium(worker, pipeline, database, "copy", PLAIN_VALUES | slow)
    with (
        psycopg.connect(database.url) as session,
        session.cursor().copy("copy t from stdin") as copy,
    ):
        copy.write("".join(f"{number}\n" for number in range(rows)))
    wait_until(lambda: sum(each.latest for each in pipeline.admin.offsets(topic)) > 1500)
    worker.stop("copy")
    print("Debezium wrote", written := len(pipeline.records(topic)))
    assert written < rows

    database.execute(f"insert into t values ({rows})")
    running = take_over(worker, pipeline, "copy")
    running.wait_for_records(rows + 1 - written)
    ids = [json.loads(each)["after"]["id"] for each in pipeline.values(topic, rows + 1)]
    assert (len(ids), set(ids)) == (rows + 1, set(range(rows + 1)))


@pytest.mark.parametrize("heartbeat_ms", [0, 1])
@pytest.mark.parametrize("last", ["insert into other values (1)", "delete from t where id = 5"])
def test_debezium_beside_an_open_transaction(worker, pipeline, database, heartbeat_ms, last):
    """debezium/debezium#4357: a commit and the next transaction's first row can share an LSN."""
    name = f"open-{heartbeat_ms}-{last[:6]}"
    topic, count = f"{name}.public.t", 5 if "other" in last else 7
    database.execute("create table t (id int primary key); create table other (id int)")
    config = {"heartbeat.interval.ms": heartbeat_ms, "table.include.list": "public.t"}
    start_debezium(worker, pipeline, database, name, PLAIN_VALUES | config)
    with psycopg.connect(database.url) as earlier:
        earlier.execute("insert into t values (7)")
        [(lsn,)] = database.execute("select pg_current_wal_insert_lsn()")
        for statement in (*(f"insert into t values ({it})" for it in range(1, 6)), last):
            database.execute(statement)
        pipeline.records(topic, count)
        confirmed = "select 1 from pg_replication_slots where confirmed_flush_lsn > %s"
        wait_until(lambda: database.execute(confirmed, [lsn]), timeout_s=60, pause_s=0.2)
        worker.stop(name)
        database.execute("insert into t values (6)")
    running = take_over(worker, pipeline, name)
    running.wait_for_records(2)
    ids = [json.loads(each.key)["payload"]["id"] for each in pipeline.records(topic, count + 2)]
    assert sorted(ids) == [1, 2, 3, 4, *[5] * (count - 4), 6, 7]
    assert not running.task.context.warnings


@pytest.mark.parametrize(
    ("name", "config", "count"),
    [
        (
            "unwrap",
            PLAIN_VALUES
            | {
                "column.exclude.list": "public.t.PAYLOAD",
                "transforms": "u,r",
                "transforms.u.type": "io.debezium.transforms.ExtractNewRecordState",
                "transforms.u.add.fields": "op,source.table",
                "transforms.r.type": "org.apache.kafka.connect.transforms.RegexRouter",
                "transforms.r.regex": r"(\w+)\..*",
                "transforms.r.replacement": "$1.events",
            },
            3,
        ),
        (
            "outbox",
            TEXT
            | {
                "table.include.list": "public.t",
                "transforms": "o",
                "transforms.o.type": "io.debezium.transforms.outbox.EventRouter",
                "transforms.o.route.by.field": "kind",
                "transforms.o.route.topic.replacement": "${routedByValue}.events",
            },
            2,
        ),
    ],
)
def test_transforms_give_the_same_records(worker, pipeline, database, name, config, count):
    database.execute(
        "create table t (id int primary key, kind text, aggregateid text, payload json)"
    )
    insert = f"""insert into t values (1, '{name}', 'a', '{{"n": 1}}')"""
    changes, topic = f"delete from t; {insert}; delete from t; {insert}", f"{name}.events"
    start_debezium(worker, pipeline, database, name, config)
    database.execute(changes)
    pipeline.records(topic, count)
    worker.stop(name)
    database.execute(f"truncate t; {changes}")
    take_over(worker, pipeline, name).wait_for_records(count)
    records = [
        (it.partition, it.key, it.value, dict(it.headers or ()).get("id"))
        for it in pipeline.records(topic, 2 * count)
    ]
    # The report names this difference: Debezium 3.7 unwraps a delete as JSON's null.
    theirs = [tuple(None if it == b"null" else it for it in each) for each in records[:count]]
    assert records[count:] == theirs


@pytest.mark.parametrize(("name", "word"), [("ascii", "line"), ("unicode", "größer 🙂")])
def test_file_source(worker, pipeline, name, word):
    lines, file = [f"{word} {number}".encode() for number in range(200)], pipeline.folder / "in.txt"
    content = b"\n".join([*lines, b""])
    split = content.index(lines[100]) + 2
    file.write_bytes(content[:split])
    pipeline.admin.create_topic(name, partitions=1)
    worker.create(name, {"connector.class": FILE_SOURCE, "file": file, "topic": name, **TEXT})
    pipeline.records(name, 100)
    worker.stop(name)
    with file.open("ab") as appended:
        appended.write(content[split:])
    take_over(worker, pipeline, name).wait(lambda: lines[-1] in pipeline.values(name))
    assert pipeline.values(name) == lines
    assert {each.key for each in pipeline.records(name)} == {None}


@pytest.mark.parametrize(
    ("name", "config"),
    [("sink", {}), ("odd name", {}), ("grouped", {"consumer.override.group.id": "archive"})],
)
def test_sink_continues_at_its_offsets(worker, pipeline, name, config):
    values, topic = [b"%03d" % number for number in range(200)], name.split()[0]
    pipeline.admin.create_topic(topic, partitions=3)
    pipeline.produce(topic, values[:100], values[:100])
    (old := pipeline.folder / "out.txt").touch()
    worker.create(
        name, {"connector.class": FILE_SINK, "file": old, "topics": topic} | TEXT | config
    )
    wait_until(lambda: len(old.read_bytes().split()) == 100)
    worker.stop(name)
    pipeline.produce(topic, values[100:], values[100:])

    file, _ = convert(worker, pipeline, name)
    file.write_bytes(file.read_bytes().replace(b"\ntype =", b"\nflush_ms = 100\ntype ="))
    running = pipeline.start(file)
    running.wait_for_records(100)
    running.stop()
    files = [old, *(pipeline.folder / "out.txt.d" / topic).iterdir()]
    assert sorted(line for each in files for line in each.read_bytes().split()) == values
