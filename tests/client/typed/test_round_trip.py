"""A value comes back equal, or is refused with the name of its field."""

import dataclasses
import datetime as dt
import math
from decimal import Decimal
from io import BytesIO
from typing import Annotated, Any, Generic, Literal, TypeVar
from zoneinfo import ZoneInfo

import fastavro
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

from streambus_client import Avro, Json
from tests.client.typed.generated import MOMENT, Generator
from tests.client.typed.models import LIBRARIES, make_model

T = TypeVar("T")
each_codec = pytest.mark.parametrize("kind", [Json, Avro])
each_library = pytest.mark.parametrize("library", LIBRARIES)


def round_trip(kind, value):
    codec = kind(type(value))
    return codec.decode(codec.encode(value))


def holder(library, annotation, value):
    return make_model(library, "Holder", held=annotation)(held=value)


def record(kind, name="Holder"):
    return {"type": "record", "name": name, "fields": [{"name": "held", "type": kind}]}


def logical(kind, name, **options):
    return {"type": kind, "logicalType": name, **options}


@each_codec
@each_library
def test_generated_values_are_kept(kind, library):
    for seed in range(30):
        model, draw = Generator(seed, library, ambiguous=kind is Avro).model()
        codec = kind(model)
        for value in (draw() for _ in range(5)):
            assert codec.decode(codec.encode(value)) == value


@each_codec
@each_library
def test_generated_values_at_risk_are_kept_or_refused_by_name(kind, library):
    refusals = []
    for seed in range(30):
        model, draw = Generator(seed, library, ambiguous=True, risk=0.2).model()
        codec = kind(model)
        for value in (draw() for _ in range(5)):
            try:
                data = codec.encode(value)
            except (ValueError, msgspec.ValidationError) as error:
                refusals.append(str(error))
            else:
                assert codec.decode(data) == value
    assert refusals
    assert [each for each in refusals if "field_" not in each] == []


class Payment(BaseModel):
    cents: int


class Card(Payment):
    digits: str


class Refund(Payment):
    pass


@pytest.mark.parametrize(
    ("kind", "library", "annotation", "value"),
    [
        (Json, "pydantic", list[Payment], [Card(cents=1, digits="4")]),
        (Avro, "pydantic", dict[str, Payment], {"a": Card(cents=1, digits="4")}),
        (Json, "pydantic", Payment | Refund, Refund(cents=1)),
        (Json, "pydantic", pydantic.SecretStr, "x"),
        (Json, "pydantic", (int, Field(0, serialization_alias="other")), 1),
        (Avro, "pydantic", Annotated[int, pydantic.AfterValidator(lambda n: n * 100)], 1),
        (Json, "pydantic", Annotated[str, pydantic.PlainSerializer(str.lower)], "A"),
        (Json, "pydantic", dict[str, Any], {"at": MOMENT}),
        (Json, "pydantic", bytes, b"\xff"),
        (Json, "msgspec", dict, {1: 2}),
        (Json, "msgspec", Any, Decimal(1)),
        (Json, "msgspec", Any, [object()]),
        (Json, "dataclasses", (float | None, dataclasses.field(compare=False)), math.nan),
        (Avro, "dataclasses", float, 2**53 + 1),
    ],
)
def test_a_value_that_would_change_is_refused(kind, library, annotation, value):
    sent = holder(library, annotation, value)
    with pytest.raises(ValueError, match="field held"):
        kind(type(sent)).encode(sent)


@each_codec
def test_fields_that_are_not_stored_do_not_count(kind):
    class Visit(BaseModel):
        user: str
        token: str = Field("", exclude=True)
        _cache: object = pydantic.PrivateAttr(default_factory=object)

    read = round_trip(kind, holder("pydantic", list[Visit], [Visit(user="a", token="t")]))
    assert [(each.user, each.token) for each in read.held] == [("a", "")]


@each_codec
@pytest.mark.parametrize("define", [dataclasses.make_dataclass, msgspec.defstruct])
def test_classes_without_equality(kind, define):
    model = define("Visit", [("user", str)], eq=False)
    assert round_trip(kind, model("a")).user == "a"
    with pytest.raises(Exception, match="user"):
        round_trip(kind, model(b"a"))


@each_library
def test_values_that_are_unequal_to_their_copies(library):
    assert math.isnan(round_trip(Avro, holder(library, list[float], [math.nan])).held[0])
    repeated = dt.datetime(2025, 11, 2, 1, 30, fold=1, tzinfo=ZoneInfo("America/New_York"))
    for kind in (Json, Avro):
        for sent in (repeated, repeated.replace(tzinfo=None, month=1)):
            read = round_trip(kind, holder(library, dt.datetime, sent)).held
            assert read.timestamp() == sent.timestamp()


@each_codec
def test_tuples_and_subclasses_without_fields_take_the_declared_type(kind):
    assert round_trip(kind, holder("dataclasses", list[int], (1, 2))).held == [1, 2]
    assert round_trip(kind, holder("pydantic", Payment, Refund(cents=1))).held == Payment(cents=1)


def test_generic_deferred_and_open_models():
    class Box(BaseModel, Generic[T], extra="allow", defer_build=True):
        item: T

    box = Box[Payment](item=Payment(cents=1), label="a")
    assert round_trip(Json, box) == box
    with pytest.raises(ValueError, match="field label"):
        round_trip(Json, Box[int](item=1, label=MOMENT))


def test_a_tag_overrules_the_branch_that_a_writer_of_dicts_guessed():
    opened, closed = (make_model("pydantic", each, held=Literal[each]) for each in "AB")
    schema = record([record("string", "A"), record("string", "B")])
    fastavro.schemaless_writer(guessed := BytesIO(), schema, {"held": {"held": "B"}})
    event = holder("pydantic", opened | closed, closed(held="B"))
    assert Avro(type(event)).encode(event) != guessed.getvalue()
    assert Avro(type(event)).decode(guessed.getvalue()) == event


def test_a_validator_that_expects_dicts_still_gets_them():
    def choose(given):
        return (Card if given.get("digits") else Payment)(**given)

    body = Annotated[Payment | Card, pydantic.BeforeValidator(choose)]
    event = holder("pydantic", body, {"cents": 1, "digits": "4"})
    assert round_trip(Avro, event) == event


@pytest.mark.parametrize(
    ("kind", "sent", "read"),
    [
        ([logical("int", "date"), logical("long", "timestamp-micros")], MOMENT, MOMENT),
        ([logical("int", "date"), "string"], "2020-01-02", "2020-01-02"),
        (["float", "double", "long"], 0.1, 0.1),
        (logical("fixed", "decimal", size=3, precision=5) | {"name": "F"}, Decimal(-7), -7),
        (["double", "long"], 2**53 + 1, 2**53 + 1),
        (logical("long", "timestamp-millis"), MOMENT, MOMENT.replace(microsecond=123000)),
        ("float", 0.1, 0.10000000149011612),
    ],
)
def test_avro_with_a_schema_keeps_what_its_types_can_hold(kind, sent, read):
    codec = Avro(schema=record(kind))
    assert codec.decode(codec.encode({"held": sent})) == {"held": read}
    value = holder("dataclasses", type(sent), sent)
    codec = Avro(type(value), schema=record(kind))
    assert codec.decode(codec.encode(value)).held == read


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        (logical("int", "date"), MOMENT),
        (logical("long", "local-timestamp-micros"), MOMENT),
        (logical("string", "uuid"), "seven"),
        (logical("bytes", "decimal", precision=9, scale=2), Decimal("0.125")),
        ({"type": "array", "items": "int"}, b"ab"),
        ("float", 1e300),
        (["null", record("int", "Inner")], {}),
    ],
)
def test_an_avro_dict_that_would_change_is_refused(kind, sent):
    with pytest.raises(ValueError, match="field held"):
        Avro(schema=record(kind)).encode({"held": sent})


DEFAULTED = record("int", "Defaulted") | {"fields": [{"name": "n", "type": "int", "default": 0}]}


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        (["float", "double"], 2**24 + 1),
        ([DEFAULTED, {"type": "map", "values": "int"}], {}),
        ([DEFAULTED, {"type": "record", "name": "Empty", "fields": []}], {}),
    ],
)
def test_an_avro_dict_takes_the_branch_that_keeps_it(kind, sent):
    codec = Avro(schema=record(kind))
    assert codec.decode(codec.encode({"held": sent})) == {"held": sent}


def test_avro_takes_a_numpy_float_without_a_warning():
    codec, sent = Avro(schema=record("double")), pytest.importorskip("numpy").float32(1.5)
    assert codec.decode(codec.encode({"held": sent})) == {"held": 1.5}


def test_an_avro_union_keeps_its_branch_within_other_unions():
    class Step(BaseModel):
        note: int | str
        parts: "int | list[Payment | Refund | Step]"

    step = Step(note="a", parts=[Step(note=1, parts=[Refund(cents=1)]), Step(note=2, parts=3)])
    assert round_trip(Avro, step) == step


def test_an_avro_dict_can_name_its_branch():
    codec = Avro(schema=record([record("int", "acme.A"), record("int", "acme.B")]))
    for named in (("acme.B", {"held": 0}), {"-type": "acme.B", "held": 0}):
        assert codec.encode({"held": named}) == b"\2\0"
