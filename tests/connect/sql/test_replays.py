"""Neither a replayed dead letter nor a timestamp takes a row back to an earlier state."""

import pytest

from tests.connect.sql.conftest import encoded


@pytest.mark.parametrize(("mode", "has_keys"), [("cdc", True), ("upsert", False)])
def test_own_replays_do_not_overwrite_newer_rows(pipeline, target, mode, has_keys):
    target.sql("create table t (id int primary key, v int constraint c check (v > 0), w int)")
    pipeline.admin.create_topic("t", partitions=2)

    def send(key, partition=0, **fields):
        row = {"id": key, **fields}
        value = encoded({"op": "u", "after": row} if mode == "cdc" else row) if fields else None
        key = encoded({"id": key}) if has_keys or not fields else None
        pipeline.producer.send("t", value, key=key, partition=partition)

    send(1, v=1)
    for key in range(1, 7):
        send(key, v=-1, w=1)
    file = pipeline.sink(type="sql", url=target.url, topics=["t"], mode=mode, dead_letters="d")
    running = pipeline.start(file)
    pipeline.records("d", 6)
    send(2, v=2, w=2)
    send(3, partition=1, v=3, w=3)
    send(4)
    send(5, v=-5)
    send(6, v=6)
    running.wait_for_records(5)
    pipeline.records("d", 7)
    target.sql("alter table t drop constraint c")
    pipeline.admin.replay_dead_letters("connect-out", "d")
    running.wait_for_records(8)
    assert target.rows() == [(1, -1, 1), (2, 2, 2), (3, 3, 3), (5, -5, 1), (6, 6, None)]
    assert sum("some of its fields" in repr(x.headers) for x in pipeline.records("d", 8)) == 1


def test_upsert_of_unwrapped_rows_follows_the_source(pipeline, database):
    database.execute(
        "create table t (id numeric primary key); create table u (like t including all)"
    )
    database.execute("insert into t values (0)")
    settings = {"url": database.url, "tables": ["public.t"], "unwrap": True, "partitions": 3}
    source = pipeline.start(pipeline.source("shop", type="postgres", **settings))
    source.wait_for_records(1)
    database.execute(
        "insert into t select generate_series(1, 29);" + "update t set id = id * 1.0;" * 3
    )
    source.wait_for_records(210)
    file = pipeline.sink(type="sql", url=database.url, topics=["shop.*"], mode="upsert", table="u")
    pipeline.start(file).wait_for_records(210)
    assert database.execute("select count(*), min(scale(id)) from u") == [(30, 3)]
