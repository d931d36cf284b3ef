"""Each built-in connector keeps its guarantee when it fails at any point that it reaches."""

import json
import time
from datetime import datetime

import pytest
import time_machine

from streambus_connect.testing import crash_test_sink, crash_test_source
from tests.connect.endpoint import Endpoint
from tests.connect.lake.lakes import Lake
from tests.support.slices import full_only

SOURCE = "commit records", "acknowledge records"
SINK = "recover", "write", "store coverage", "commit offsets"
CREATED = b'{"op": "c", "before": null, "after": {"id": %d}}'
LIMITS = {"kills": 1, "timeout_s": 60}


def around(*steps):
    return {f"{side} {step}" for step in steps for side in ("before", "after")}


@pytest.mark.parametrize(
    ("settings", "topic"),
    [
        ({"tables": ["public.t"]}, "in.public.t"),
        pytest.param({"outbox": "public.t"}, "outbox.event.a", marks=full_only),
    ],
    ids=["table", "outbox"],
)
def test_postgres(pipeline, database, settings, topic):
    def write(numbers):
        insert = "insert into t select n, 'a', json_build_object('id', n), 'p' from unnest(%s) n"
        database.execute(insert, [list(numbers)])

    database.execute(
        "create table t (id int primary key, aggregatetype text, aggregateid text, payload text)"
    )
    file = pipeline.source(type="postgres", url=database.url, snapshot=False, **settings)
    with pipeline.task(file).plugin() as source:
        source.open(None)  # creates the slot, and stops before the first checkpoint
    points = crash_test_source(
        file,
        pipeline.address,
        topic=topic,
        write=write,
        number_of=lambda record: json.loads(record.key)["id"],
        **LIMITS,
    )
    assert points >= around(*SOURCE)


def test_tail_during_rotation(pipeline):
    log = pipeline.folder / "app.log"

    def write(numbers):
        if numbers.start % 40:
            log.rename(f"{log}.{numbers.start}")
        with log.open("a") as file:
            file.writelines(f"{each}\n" for each in numbers)

    file = pipeline.source(type="tail", paths=["*.log"], topic="t")
    points = crash_test_source(file, pipeline.address, topic="t", write=write, **LIMITS)
    assert points >= around(*SOURCE)
    assert pipeline.values("t") == sorted(pipeline.values("t"), key=int)
    assert len({each.key for each in pipeline.records("t")}) == 1


@full_only  # test_tail.py has its crashes in CI
def test_tail_with_records_that_span_rotations(pipeline):
    def write(numbers):
        if numbers.start % 40:
            log.rename(f"{log}.{numbers.start}")
        with log.open("a") as file:
            file.writelines(f"{each}\n#\n" for each in numbers)

    (log := pipeline.folder / "app.log").write_text("#\n")
    rule = {"multiline_start": "#", "multiline_timeout_ms": "1h", "origin_headers": True}
    crash_test_source(
        pipeline.source(type="tail", paths=["*.log"], topic="t", **rule),
        pipeline.address,
        topic="t",
        write=write,
        number_of=lambda record: int(record.value.partition(b"#\n")[2]),
        **LIMITS,
    )
    assert pipeline.records("t")[1].header("streambus.file.offset") == "4"


def test_schedule(pipeline):
    def number_of(record):
        return int(datetime.fromisoformat(record.header("streambus.tick")).timestamp()) - now_s - 1

    now_s, schedule = int(time.time()), {"cron": "* * * * * *", "timezone": "UTC"}
    start = {"version": 1, "after_s": now_s, **schedule}
    settings = {"topic": "t", "missed": "all", "initial_position": start, **schedule}
    with time_machine.travel(now_s, tick=False) as clock:
        points = crash_test_source(
            pipeline.source(type="schedule", **settings),
            pipeline.address,
            topic="t",
            write=lambda numbers: clock.shift(len(numbers)),
            number_of=number_of,
            kills=0,  # another process would see the real clock
        )
    assert points >= around(*SOURCE)


@pytest.mark.parametrize(
    ("mode", "value"),
    [pytest.param("insert", b'{"id": %d}', marks=full_only), ("cdc", CREATED)],
    ids=["insert", "cdc"],
)
def test_sql(pipeline, database, mode, value):
    database.execute(f"create table t (id int {'primary key' * (mode == 'cdc')})")
    points = crash_test_sink(
        pipeline.sink(type="sql", url=database.url, topics=["t"], mode=mode),
        pipeline.address,
        read=lambda: [number for (number,) in database.execute("table t")],
        value_of=lambda number: value % number,
        **LIMITS,
    )
    assert points == around(*SINK, "commit")


@pytest.mark.parametrize(
    ("kind", "step"),
    [pytest.param("parquet", "publish", marks=full_only), ("delta", "commit schema")],
    ids=["files", "delta"],
)
def test_lake_with_power_loss(pipeline, tmp_path, kind, step):
    lake = Lake(tmp_path, kind)
    points = crash_test_sink(
        lake.file,
        pipeline.address,
        read=lambda: [each["id"] for each in lake.rows()],
        folder=lake.root,
        **LIMITS,
    )
    assert points >= around(*SINK, "commit", "sync", step)


@pytest.mark.parametrize("workers", [pytest.param(1, marks=full_only), 4])
def test_http(pipeline, workers):
    with Endpoint() as endpoint:
        points = crash_test_sink(
            pipeline.sink(type="http", topics=["t"], url=endpoint.url, workers=workers),
            pipeline.address,
            read=lambda: [json.loads(each)["id"] for each in endpoint.accepted()],
            **LIMITS,
        )
    assert points >= {"before commit start", *around("store coverage", "handle", "commit offsets")}
    ids = {each.headers["webhook-id"] for each in endpoint.requests}
    assert len(ids) == len(set(endpoint.accepted())) < len(endpoint.requests)
