"""``read_topic`` gives each record one row, in every library."""

import datetime as dt
import json
from decimal import Decimal

import duckdb
import polars as pl
import pyarrow as pa
import pytest

from streambus_client import Admin, Consumer, Producer, RecordColumns, Timestamp, Topic, read_topic
from streambus_client._frames import columns, scan
from streambus_client.errors import DecodeError, InvalidArgumentError, TopicNotFoundError

LIBRARIES = {
    "pyarrow": lambda rows: pa.table(rows).to_pydict(),
    "polars": lambda rows: pl.DataFrame(rows).to_dict(as_series=False),
    "pandas": lambda rows: pa.table(rows.to_pandas()).to_pydict(),
    "duckdb": lambda rows: pa.table(duckdb.from_arrow(rows)).to_pydict(),
}
each_library = pytest.mark.parametrize("load", LIBRARIES.values(), ids=LIBRARIES)
as_dict = LIBRARIES["pyarrow"]


@each_library
def test_irregular_json(address, topic_of, load):
    topic = topic_of(
        {"id": 2**60 + 1, "n": 1, "mixed": 1, "empty": {}, "never": None, "_key": "mine"},
        None,
        b'{\n "n": 1.5,\n "mixed": "a\\nb"\n}\n',
        {"mixed": {"x": [1]}, "late": {"tags": ["a"]}},
    )
    found = load(read_topic(address, topic))
    del found["_timestamp"]
    assert found == {
        "id": [2**60 + 1, None, None, None],
        "n": [1, None, 1.5, None],
        "mixed": ["1", None, "a\nb", '{"x":[1]}'],
        "empty": ["{}", None, None, None],
        "never": [None] * 4,
        "value._key": ["mine", None, None, None],
        "late": [None, None, None, {"tags": ["a"]}],
        "_key": [None] * 4,
        "_partition": [0] * 4,
        "_offset": [0, 1, 2, 3],
        "_tombstone": [False, True, False, False],
    }


@each_library
def test_empty_topic(address, new_topic, load):
    assert load(read_topic(address, new_topic(3)))["_offset"] == []


@pytest.mark.parametrize("cache_bytes", [0, 100_000, scan.CACHE_BYTES_MAX])
@pytest.mark.parametrize(("last", "kind"), [(-1, int), (0.5, float), ("x", str)])
def test_last_record_changes_the_schema(address, topic_of, monkeypatch, cache_bytes, last, kind):
    monkeypatch.setattr(scan, "CACHE_BYTES_MAX", cache_bytes)
    monkeypatch.setattr(columns, "CHUNK_RECORDS", 1000)
    topic = topic_of(*({"n": n} for n in range(6000)), {"n": last, "late": True})
    rows = read_topic(address, topic)
    assert sum(each.nbytes for each in rows._scan._cache) <= cache_bytes
    with Producer(address) as producer:
        producer.send(topic, b"after the range")
    found = as_dict(rows)
    assert found["n"] == [*map(kind, range(6000)), last]
    assert found["late"] == [None] * 6000 + [True]
    joined = duckdb.sql("select count(*) from rows a join rows b using (_offset)")
    assert joined.fetchall() == [(6001,)]


def test_objects_whose_names_are_data_become_text(address, topic_of, monkeypatch):
    monkeypatch.setattr(columns, "CHUNK_RECORDS", 1000)
    objects = [{str(n): n} for n in range(1100)]
    for values in (objects, [{"value": each} for each in objects]):
        found = as_dict(read_topic(address, topic_of(*values)))
        assert list(map(json.loads, found["value"])) == objects


def test_invalid_records_raise_or_are_kept(address, topic_of):
    bad = [b'{"n":1}{"n":2}', b"", b'{"n":', b"3}", b"[1]", b"\xff", b'{"n":"\\ud800"}']
    bad += [b'{"n":%s%s}' % (b"[" * depth, b"]" * depth) for depth in (500, 100_000)]
    topic = topic_of({"n": 0}, *bad, {"n": 9})
    with pytest.raises(DecodeError) as caught:
        read_topic(address, topic)
    assert (caught.value.offset, caught.value.record.value) == (1, bad[0])
    found = as_dict(read_topic(address, topic, errors="keep"))
    assert found["n"] == [0, *[None] * len(bad), 9]
    assert found["_raw"] == [None, *bad, None]
    assert all(found["_error"][1:-1])


@each_library
def test_error_in_a_stream_reaches_the_caller(address, topic_of, monkeypatch, load):
    monkeypatch.setattr(columns, "CHUNK_RECORDS", 1000)
    rows = read_topic(address, topic_of(*[{"n": 1}] * 2000, {"n": 1.5}), schema={"n": "int64"})
    with pytest.raises(Exception, match="at offset 2000"):
        load(rows)


@pytest.mark.parametrize("bad", [{}, {"n": 300}, {"at": "soon"}, {"price": 1.234}, {"o": 1}])
def test_schema_selects_and_casts(address, topic_of, bad):
    good = {"other": 1, "n": 7, "at": "1970-01-01T01:00:01+01:00", "price": "1.50"}
    good["o"] = {"y": 1, "x": 2}
    schema = {
        "n": pa.int8(),
        "at": pa.timestamp("ms", "UTC"),
        "price": pa.decimal128(9, 2),
        "o": pa.struct({"x": pa.int32()}),
        "absent": pa.date32(),
    }
    table = pa.table(read_topic(address, topic_of(good, bad, good), schema=schema, errors="keep"))
    assert table.schema.types[:5] == list(schema.values())
    expected = [7, dt.datetime.fromtimestamp(1, dt.UTC), Decimal("1.5"), {"x": 2}, None]
    assert [list(row.values())[:5] for row in table.to_pylist()] == [expected, [None] * 5, expected]
    assert table["_error"].is_valid().to_pylist() == [False, bool(bad), False]


def test_inferred_schema_can_be_reused(address, topic_of):
    topic = topic_of({"n": 1, "_key": "k"})
    rows = read_topic(address, topic)
    assert pa.table(read_topic(address, topic, schema=rows.schema)) == pa.table(rows)


def test_offsets_with_gaps():
    chunk = columns.Chunk()
    for partition, offsets in enumerate([range(5, 7), [0, 9], range(2)]):
        chunk.add(RecordColumns("t", partition, offsets, [0, 0], [None] * 2, [b""] * 2, None))
    found = pa.table(chunk.metadata(headers=False)).to_pydict()
    assert found["_offset"] == [5, 6, 0, 9, 0, 1]
    assert found["_partition"] == [0, 0, 1, 1, 2, 2]


def test_bytes_and_text_in_a_time_range(address, new_topic):
    name = new_topic(3)
    with Producer(address) as producer:
        for n in range(6):
            value = b"%d" % n
            producer.send(name, value, key=value, partition=n % 2, timestamp_ms=n)
    for topic, kind in ((Topic(name), str.encode), (Topic(name, key=str, value=str), str)):
        rows = read_topic(address, topic, start=Timestamp(1), until=Timestamp(4))
        found = pa.table(rows).sort_by("_timestamp").to_pydict()
        assert found["value"] == found["_key"] == list(map(kind, "123"))
        assert (found["_partition"], found["_offset"]) == ([1, 0, 1], [0, 1, 1])


def test_deleted_or_recreated_topic_is_an_error(address, topic_of):
    name = topic_of(b"old")
    rows = read_topic(address, Topic(name))
    with Admin(address) as admin, Producer(address) as producer:
        admin.delete_topic(name)
        with pytest.raises(TopicNotFoundError):
            read_topic(address, name)
        admin.create_topic(name)
        producer.send(name, b"new")
    with pytest.raises(TopicNotFoundError):
        rows.to_pandas()


def test_one_batch_as_a_frame(address, topic_of):
    with Consumer(address, topic_of(b"a", b"b"), start="earliest") as consumer:
        [batch] = consumer.batches(until="end")
    assert batch.record_count == 2
    assert pl.DataFrame(batch.to_dict())["offset", "value"].rows() == [(0, b"a"), (1, b"b")]


@pytest.mark.parametrize(
    "name", ["topic", "start", "until", "schema", "headers", "errors", "timeout"]
)
def test_invalid_argument(address, name):
    with pytest.raises(InvalidArgumentError, match=name):
        read_topic(address, **{"topic": "t", name: -1.5})
