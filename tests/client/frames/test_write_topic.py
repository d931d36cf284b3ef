"""``write_topic``, and round trips of typed topics."""

import datetime as dt
import enum
import json
from dataclasses import dataclass
from decimal import Decimal
from uuid import UUID

import duckdb
import msgspec
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest
from google.protobuf.type_pb2 import Type

from streambus_client import (
    Avro,
    Json,
    Nullable,
    Producer,
    Topic,
    read_topic,
    write_topic,
)
from streambus_client.errors import EncodeError, InvalidArgumentError, TopicNotFoundError
from tests.client.frames.conftest import records_of

NOON = dt.datetime(2026, 1, 1, 12, tzinfo=dt.UTC)


class Size(enum.Enum):
    SMALL = "small"


@dataclass
class Line:
    count: int


@dataclass
class Order:
    id: UUID
    at: dt.datetime
    size: Size
    lines: list[Line]
    labels: dict[str, int]
    blob: bytes
    weight: float | None = None


class Payment(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(alias="Amount")


class Click(msgspec.Struct, omit_defaults=True, rename="camel", tag=True):
    click_count: int = 1


ORDERS = [Order(UUID(int=1), NOON, Size.SMALL, [Line(1)], {name: 1}, b"\xff") for name in "ab"]
POINT = {"type": "record", "name": "Point", "fields": [{"name": "x", "type": "long"}]}


@pytest.mark.parametrize(
    ("codec", "values", "column", "kind"),
    [
        (Order, ORDERS, "at", pa.timestamp("us", "UTC")),
        (Avro(Order), ORDERS, "weight", pa.float64()),
        (Avro(schema=POINT), [{"x": 1}], "x", pa.int64()),
        (Payment, [Payment(Amount=10), Payment(Amount="0.25")], "Amount", pa.decimal128(38, 2)),
        (Click, [Click()], "clickCount", pa.int64()),
        (Type, [Type(fields=[{"number": 1}], oneofs=["x"]), Type(name="n")], "name", pa.string()),
        (Json(list[int]), [[1], []], "value", pa.list_(pa.int64())),
        (bytes, [b"\xff", b""], "value", pa.binary()),
    ],
)
def test_typed_round_trip(address, new_topic, codec, values, column, kind):
    source, target = (Topic(new_topic(), key=Line, value=Nullable(codec)) for _ in range(2))
    empty = read_topic(address, source, headers=True)
    with Producer(address) as producer:
        for n, value in enumerate([*values, None]):
            producer.send(source, value, key=Line(n), headers=[("h", b"1"), ("h", None)])
    rows = read_topic(address, source, headers=True)
    assert rows.schema.names == empty.schema.names
    assert rows.schema.field(column).type == kind
    assert write_topic(address, target, pl.DataFrame(rows)) == len(values) + 1
    written, original = records_of(address, target), records_of(address, source)
    assert [each[1:] for each in written] == [each[1:] for each in original]


def test_invalid_typed_value_keeps_its_key(address, new_topic):
    topic = Topic(new_topic(), key=str, value=Line)
    with Producer(address) as producer:
        producer.send(topic.name, b'{"count":"x"}', key=b"k")
    [row] = pa.table(read_topic(address, topic, errors="keep")).to_pylist()
    assert (row["count"], row["_key"], row["_raw"]) == (None, "k", b'{"count":"x"}')


@pytest.mark.parametrize(
    "make",
    [
        pl.DataFrame,
        lambda data: pd.DataFrame(data, [7]),
        lambda data: duckdb.from_arrow(pa.table(data)),
    ],
)
def test_rows_become_json(address, new_topic, make):
    topic = new_topic()
    row = {"id": 1, "text": "NaN\né", "x": float("nan"), "day": NOON.date(), "d": Decimal("1.10")}
    frame = make({name: [value] for name, value in row.items()})
    assert write_topic(address, topic, frame, key="id") == 1
    [record] = records_of(address, topic)
    assert record.key == b"1"
    assert json.loads(record.value) == row | {"x": None, "day": "2026-01-01", "d": "1.10"}


def test_nanoseconds_fit_a_datetime_unless_digits_are_lost(address, new_topic):
    topic, kind = Topic(new_topic(), value=Json(dt.datetime)), pa.timestamp("ns", "UTC")
    write_topic(address, topic, pa.table({"value": pa.array([NOON], kind)}))
    with pytest.raises(EncodeError, match="would lose data"):
        write_topic(address, topic, pa.table({"value": pa.array([1], kind)}))
    assert [each.value for each in records_of(address, topic)] == [NOON]


def test_invalid_row_stops_the_write(address, new_topic):
    topic = Topic(new_topic(), value=Line)
    with pytest.raises(EncodeError, match="stopped at row 1"):
        write_topic(address, topic, pa.table({"count": [1, None, 3]}))
    assert [each.value for each in records_of(address, topic)] == [Line(1)]


def test_refused_frames_write_nothing(address, new_topic):
    name, frame = new_topic(), pa.table({"count": [1], "extra": [2]})
    for topic, given, key, message in [
        (Topic(name, value=Line), frame, None, "cannot hold"),
        (Topic(name), frame, None, 'column "value"'),
        (name, frame, "missing", "one of the columns"),
        (name, pa.table({"_tombstone": ["no"]}), None, "booleans"),
        (name, [1], None, "Arrow stream"),
        (name, frame.rename_columns(["a", "a"]), None, "same name"),
        (name, pa.table({"_error": ["why"]}), None, "_error"),
    ]:
        with pytest.raises(InvalidArgumentError, match=message):
            write_topic(address, topic, given, key=key)
    assert records_of(address, name) == []
    with pytest.raises(TopicNotFoundError):
        write_topic(address, "missing", frame)
