"""Codecs without a broker."""

import dataclasses
import datetime as dt
import enum
import pickle
import subprocess
import sys
from decimal import Decimal
from typing import Generic, Literal, TypeVar, get_args
from uuid import UUID

import msgspec
import pydantic
import pytest

from streambus_client import AsyncConsumer, Avro, Codec, Consumer, Json, Nullable, Record, Topic
from streambus_client.errors import DecodeError, InvalidArgumentError
from tests.client.typed.models import LIBRARIES, MODELS, Order, PydanticOrder, make_model


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclasses.dataclass
class Tree:
    children: "list[Tree]" = dataclasses.field(default_factory=list)


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("kind", [Json, Avro])
def test_field_types_round_trip(kind, library):
    line = make_model(library, "Line", cents=int)
    fields = {
        "at": (dt.datetime, dt.datetime(2020, 1, 2, 3, 4, 5, 6, dt.UTC)),
        "day": (dt.date, dt.date(2020, 1, 2)),
        "uuid": (UUID, UUID(int=7)),
        "data": (bytes, b"abc"),
        "colour": (Colour, Colour.RED),
        "lines": (list[line], [line(cents=1)]),
        "first": (line | None, line(cents=2)),
        "tags": (tuple[str, ...] | None, ("a", "b")),
        "seen": (set[int], {1, 2}),
        "rates": (dict[str, float], {"é": 0.1}),
        "state": (Literal["new", "paid"], "paid"),
        "shade": ((Colour | None, Colour.BLUE), None),
        "note": ((str | None, None), "x"),
    }
    model = make_model(library, "Event", **{name: each[0] for name, each in fields.items()})
    event, codec = model(**{name: each[1] for name, each in fields.items()}), kind(model)
    assert codec.decode(codec.encode(event)) == event


@pytest.mark.parametrize("kind", [Json, Avro])
def test_recursive_models_and_aliases_round_trip(kind):
    aliased = make_model("pydantic", "A", order_id=(int, pydantic.Field(alias="orderId")))
    for value in (Tree([Tree([Tree()])]), aliased(orderId=1)):
        codec = kind(type(value))
        assert codec.decode(codec.encode(value)) == value


@pytest.mark.parametrize("library", LIBRARIES)
def test_avro_with_an_explicit_schema(library):
    model = make_model(library, "Price", amount=Decimal)
    with pytest.raises(InvalidArgumentError, match=r"Decimal.*pass schema="):
        Avro(model)
    amount = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    schema = {"type": "record", "name": "P", "fields": [{"name": "amount", "type": amount}]}
    price = model(amount=Decimal("1.50"))
    data = Avro(model, schema=schema).encode(price)
    assert Avro(model, schema=schema).decode(data) == price
    assert Avro(schema=schema).decode(data) == {"amount": Decimal("1.50")}
    with pytest.raises(ValueError, match="1 bytes follow"):
        Avro(schema=schema).decode(data + b"x")
    with pytest.raises(ValueError, match="typo"):
        Avro(schema=schema).encode({"amount": Decimal(1), "typo": 1})


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("kind", [Json, Avro])
def test_a_value_that_consumers_would_reject_is_not_encoded(kind, model):
    order = model(id=1)
    order.id = "one"
    with pytest.raises(Exception, match="int"):
        kind(model).encode(order)
    with pytest.raises(TypeError, match="got dict"):
        kind(model).encode({"id": 1})


def test_fields_of_a_subclass_are_not_dropped_silently():
    class Rush(PydanticOrder):
        hours: int

    with pytest.raises(TypeError, match="Rush has fields that PydanticOrder lacks"):
        Json(PydanticOrder).encode(Rush(id=1, hours=2))


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: Topic(""), "not a name"),
        (lambda: Topic("t", key=int), "key is <class 'int'>; use"),
        (lambda: Topic("t", value=Order(1)), "use str, bytes"),
        (lambda: Topic("t", value=Order | None), "Nullable"),
        (lambda: Topic("t", value=Codec), "pass an instance"),
        (lambda: Json(complex), "cannot be used with JSON"),
        (lambda: Avro(), "takes a class"),
        (lambda: Avro(schema="{"), "not usable"),
        (lambda: Avro(schema={"type": "nothing"}), "not usable"),
    ],
)
def test_invalid_declarations(declare, message):
    with pytest.raises(InvalidArgumentError, match=message):
        declare()


def test_a_missing_library_names_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "fastavro", None)
    with pytest.raises(InvalidArgumentError, match=r"streambus-client\[avro\].*install 'fastavro"):
        Avro(Order)


def test_libraries_are_imported_only_when_used():
    program = (
        "import sys; from streambus_client import Avro, Consumer, Json, Producer, Topic;"
        "Topic('t', key=str);"
        "assert not {'pydantic', 'msgspec', 'fastavro', 'google.protobuf'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_topics_and_errors_can_be_sent_to_other_processes():
    topic = pickle.loads(pickle.dumps(Topic("t", key=Order, value=Nullable(Avro(Order)))))
    assert topic.name == "t"
    record = Record("t", 1, 2, 0, None, b"x", ())
    error = pickle.loads(pickle.dumps(DecodeError(record, "value", "why")))
    assert (error.record, error.offset) == (record, 2)


def test_header_returns_the_last_value_as_text():
    record = Record("t", 0, 0, 0, None, None, (("a", b"1"), ("a", "é".encode()), ("b", None)))
    assert [record.header(name) for name in "abc"] == ["é", None, None]


def test_serialization_libraries_read_a_bare_record_as_bytes():
    record = Record("t", 0, 1, 2, None, b"value", ())
    assert msgspec.json.decode(msgspec.json.encode(record), type=Record) == record
    adapter = pydantic.TypeAdapter(Record)
    assert adapter.validate_json(adapter.dump_json(record)) == record
    typed = record._replace(key="k", value=1)
    assert msgspec.json.decode(msgspec.json.encode(typed), type=Record[str, int]) == typed


@pytest.mark.parametrize("consumer", [Consumer, AsyncConsumer])
def test_consumer_subclass_may_list_generic_first(consumer):
    T = TypeVar("T")

    class Events(Generic[T], consumer):
        pass

    assert get_args(Events[int]) == (int,)
    assert get_args(consumer[str, int]) == (str, int)
