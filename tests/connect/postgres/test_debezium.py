"""Compares records with those of real Debezium: keys byte for byte, and values field by field."""

import json
import re

import pytest

from streambus_broker.embedded import EmbeddedBroker
from tests.connect.postgres.driver import LARGE
from tests.connect.postgres.samples import COMMON, LOSSY, create, insert
from tests.support.debezium import ConnectWorker, debezium_config
from tests.support.kafka import needs_toolchains
from tests.support.waiting import wait_until

pytestmark = needs_toolchains

TABLES = """
    create table k (
        a uuid default gen_random_uuid(), b text default 'it''s', c timestamptz default now(),
        d numeric(12, 2) default 1.5, e bigint generated always as identity, f mood default 'ok',
        g date default current_date, h float8 default -1, i timestamp default current_timestamp,
        j varchar(40) default md5('x'), l bool default true, m numeric default 5, n bytea,
        o text default gen_random_uuid()::text, p char(3) default 'a', q price,
        primary key (b, a, c, d, e, f, g, h, i, j, l, m, n, o, p, q));
    create table u (id int not null unique, v text); alter table u replica identity full;
    create table big (id int primary key, a text, b bytea, c text[], d int[], e uuid[], f jsonb)
"""
KEYED = (
    "insert into k (b, d, h, n, q) values (e'é😀/\\x1f\\x7f\\n\\\\u00ab', 12345678, 1e-5, 'x', 1)"
)
CHANGES = f"""
    insert into t default values; update t set c2 = 8 where id = 1;
    update t set id = 9 where id = 2; delete from t where id = 3; {KEYED};
    insert into u values (1, 'a'); update u set v = 'b'; delete from u;
    insert into big select 1, {LARGE}, {LARGE}::bytea, array[{LARGE}], array_agg(hashint4(n)),
        array_agg(gen_random_uuid()), to_jsonb({LARGE}) from generate_series(1, 3000) n;
    update big set id = 1; select pg_replication_origin_xact_setup('0/ABC', now())
"""
ORIGIN = "select pg_replication_origin_create('{0}'), pg_replication_origin_session_setup('{0}')"
MODES = {
    "defaults": ({}, {"decimals": "precise", "times": "adaptive", "intervals": "numeric"}),
    "strings": (
        {
            "decimal.handling.mode": "string",
            "time.precision.mode": "isostring",
            "interval.handling.mode": "string",
        },
        {},
    ),
    "unwrapped": (
        {
            "decimal.handling.mode": "double",
            "time.precision.mode": "connect",
            "interval.handling.mode": "string",
            "transforms": "x",
            "transforms.x.type": "io.debezium.transforms.ExtractNewRecordState",
            "transforms.x.add.fields": "op,source.table",
            "transforms.x.delete.tombstone.handling.mode": "rewrite-with-tombstone",
        },
        {
            "decimals": "double",
            "times": "connect",
            "unwrap": True,
            "unwrap_fields": ("op", "source.table"),
            "unwrap_deletes": "rewrite-with-tombstone",
        },
    ),
}


def leaves(value, path=""):
    if isinstance(value, list) and path.endswith("fields"):
        value = {each["field"]: each for each in value}
    if not isinstance(value, dict):
        return {path: value}
    return {k: v for name, each in value.items() for k, v in leaves(each, f"{path}.{name}").items()}


def differences(ours, theirs):
    """The fields that differ, apart from clocks and what the manual lists."""
    a, b = (
        leaves(json.loads(x.value or "null")) | {"key": x.key} | dict(x.headers or ())
        for x in (ours, theirs)
    )
    ignored = (
        r"^\.payload\.(ts_|source\.(version|sequence))|__debezium\.context|^streambus\.sequence$"
    )
    ignored += r"|^\.schema.*\.(default|snapshot\.(name|version|parameters))"
    if a.get(".payload.op") == "r":
        ignored += r"|payload\.source\.(ts_|lsn|txId|snapshot)"
    pairs = {x: (a.get(x, ...), b.get(x, ...)) for x in a | b if not re.search(ignored, x)}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


@pytest.fixture(scope="module")
def connect(tmp_path_factory):
    folder = tmp_path_factory.mktemp("worker")
    with (
        EmbeddedBroker(kafka=True) as broker,
        ConnectWorker(folder, broker.kafka_address) as worker,
    ):
        yield broker, worker


@pytest.mark.parametrize("mode", MODES)
def test_records_equal_debeziums(shop, connect, mode):
    (broker, worker), (config, settings) = connect, MODES[mode]
    samples = COMMON if mode == "strings" else COMMON + LOSSY
    shop.sql(create(samples), TABLES, insert(samples), KEYED)
    shop.open(topic_prefix=mode, bits="bytes", key_schemas=True, value_schemas=True, **settings)
    ours, found = shop.drain(), []
    worker.create(mode, debezium_config(shop.url, mode) | config)
    try:
        wait_until(
            lambda: len(shop.sql("select 1 from pg_stat_replication where sent_lsn > '0/0'")) > 1
        )
        shop.sql(insert(samples), ORIGIN.format(mode), CHANGES)
        ours += shop.drain()
        for topic in sorted({each.topic for each in ours}):
            mine = [each for each in ours if each.topic == topic]
            theirs = broker.records(topic, count=len(mine), timeout=60)
            found += [differences(*pair) for pair in zip(mine, theirs, strict=True)]
    finally:
        worker.delete(mode)
    assert len(found) == 17
    assert not any(found), "\n".join(sorted({str(x) for each in found for x in each.items()}))
