"""Typed topics whose class changes, or that take over from Confluent's serializers."""

import datetime as dt
import functools
import io
import itertools
import json
import operator
import random
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal
from uuid import UUID

import avro.io
import avro.schema
import msgspec
import pydantic
import pytest

from tests.broker.matrices import diagonal
from tests.support.slices import sliced

pytest.importorskip("confluent_kafka.schema_registry", reason="confluent-kafka is not installed")

from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, message_factory

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Avro, Consumer, Json, Producer, QueueConsumer, Retry, Topic
from streambus_client._typed.registry import register
from streambus_client.errors import (
    DecodeError,
    EncodeError,
    IncompatibleSchemaError,
    InvalidArgumentError,
)
from tests.client.typed.generated import MOMENT, SCALARS, Colour, Generator
from tests.client.typed.models import LIBRARIES, make_model
from tests.schemas import releases

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
each_codec = pytest.mark.parametrize("kind", [Json, Avro])


class Bus:
    """Sends to the newest of its topics, and reads it."""

    def __init__(self, broker, admin, producer, registry):
        self.broker, self.admin, self.producer, self.registry = broker, admin, producer, registry
        self.numbers = itertools.count()

    def new_topic(self):
        self.name = f"topic-{next(self.numbers)}"
        self.subject, self.context = f"{self.name}-value", SerializationContext(self.name, "value")
        self.admin.create_topic(self.name, partitions=1)

    def send(self, codec, value, **options):
        self.producer.send(Topic(self.name, value=codec, **options), value)

    def values(self, codec):
        return [each.value for each in self.broker.records(Topic(self.name, value=codec))]


@pytest.fixture(scope="module")
def running():
    with (
        EmbeddedBroker(http="127.0.0.1:0") as broker,
        Admin(broker.address) as admin,
        Producer(broker.address) as producer,
        SchemaRegistryClient({"url": broker.registry_url}) as registry,
    ):
        yield Bus(broker, admin, producer, registry)


@pytest.fixture
def bus(running):
    running.new_topic()
    return running


def order(library, annotation):
    return make_model(library, "Order", due=list[annotation])


def record(*fields):
    return {"type": "record", "name": "acme.Order", "fields": fields}


@diagonal
@each_codec
@pytest.mark.parametrize("library", LIBRARIES)
def test_generated_models_pass_through_confluents_serializers(bus, kind, library):
    for seed in range(8):
        bus.new_topic()
        model, draw = Generator(seed, library).model()
        bus.send(codec := kind(model), value := draw())
        schema = bus.registry.get_latest_version(bus.subject).schema.schema_str
        if kind is Json:
            write = JSONSerializer(schema, bus.registry)
            read = JSONDeserializer(None, schema_registry_client=bus.registry)
        else:
            write, read = AvroSerializer(bus.registry, schema), AvroDeserializer(bus.registry)
        bus.send(bytes, write(read(bus.values(bytes)[0], bus.context), bus.context))
        assert bus.values(codec) == [value, value]


def test_confluent_agrees_on_the_branch_of_a_union(bus):
    paid, refunded = (make_model("pydantic", each, id=int) for each in ("Paid", "Refunded"))
    model = order("pydantic", paid | refunded)
    bus.send(Avro(model), sent := model(due=[refunded(id=1), paid(id=2)]))
    read = AvroDeserializer(bus.registry, return_record_name=True)
    datum = read(bus.values(bytes)[0], bus.context)
    assert datum == {"due": [("Refunded", {"id": 1}), ("Paid", {"id": 2})]}
    schema = bus.registry.get_latest_version(bus.subject).schema.schema_str
    bus.send(bytes, AvroSerializer(bus.registry, schema)(datum, bus.context))
    reordered = order("pydantic", int | refunded | paid)
    assert [each.due for each in bus.values(Avro(reordered))] == [sent.due] * 2


@diagonal
@each_codec
@pytest.mark.parametrize("libraries", [("dataclasses", "pydantic"), ("pydantic", "msgspec")])
def test_every_accepted_change_of_a_scalar_reads_the_old_records(bus, kind, libraries):
    for before, (values, _) in SCALARS.items():
        bus.new_topic()
        old = order(libraries[0], before)
        bus.send(kind(old), old(due=values))
        for after in SCALARS:
            new = order(libraries[1], after)
            try:
                bus.send(kind(new), new(due=[]))
            except IncompatibleSchemaError:
                assert before is not after or (kind, before) == (Json, bytes)
                continue
            read = bus.values(kind(new))[0].due
            assert before is not after or read == values
            for version in bus.registry.get_versions(bus.subject)[1:]:
                bus.registry.delete_version(bus.subject, version)


@each_codec
@pytest.mark.parametrize(
    ("library", "narrow", "wide", "value"),
    [
        ("dataclasses", UUID, str, UUID(int=1)),
        ("dataclasses", set[int], list[int], {1}),
        ("msgspec", Annotated[int, msgspec.Meta(ge=1)], Annotated[int, msgspec.Meta(ge=0)], 1),
        ("pydantic", Annotated[str, pydantic.Field(max_length=1)], str, "a"),
    ],
)
def test_a_type_may_widen_but_not_narrow(bus, kind, library, narrow, wide, value):
    narrow, wide = order(library, narrow), order(library, wide)
    bus.send(kind(narrow), narrow(due=[value]))
    bus.send(kind(wide), wide(due=[]))
    assert [len(each.due) for each in bus.values(kind(wide))] == [1, 0]
    bus.new_topic()
    bus.send(kind(wide), wide(due=[]))
    with pytest.raises(IncompatibleSchemaError):
        bus.send(kind(narrow), narrow(due=[]))


@pytest.mark.parametrize("types", [(str, dt.datetime), (dict[str, int], dict[int, int])])
def test_a_change_that_json_schema_cannot_express_follows_the_level(bus, types):
    old, new = (order("dataclasses", each) for each in types)
    bus.send(old, old([]))
    with pytest.raises(IncompatibleSchemaError, match=r"field due\[\].* was str"):
        bus.send(new, new([]))
    bus.registry.set_compatibility(bus.subject, "NONE")
    bus.send(new, new([]))


@each_codec
def test_a_version_without_an_outline_is_reused_and_checked(bus, kind):
    old, new = order("dataclasses", dt.date), order("dataclasses", dt.datetime)
    bus.producer.send(Topic(bus.name, key=kind(old)), b"", key=old([]))
    plain = bus.registry.get_latest_version(f"{bus.name}-key").schema
    assert "$comment" not in plain.schema_str
    bus.registry.register_schema(bus.subject, Schema(plain.schema_str, plain.schema_type))
    bus.send(kind(old), old([]))
    assert bus.registry.get_versions(bus.subject) == [1]
    with pytest.raises(IncompatibleSchemaError, match="was date, and is now datetime"):
        bus.send(kind(new), new([]))


def test_a_protobuf_integer_may_widen_but_not_narrow(bus):
    def message(kind):
        field = {"name": "cents", "number": 1, "type": kind, "label": "LABEL_OPTIONAL"}
        file = descriptor_pb2.FileDescriptorProto(
            name="m.proto", syntax="proto3", message_type=[{"name": "Money", "field": [field]}]
        )
        return message_factory.GetMessages([file])["Money"]

    for cls in map(message, ("TYPE_UINT32", "TYPE_INT64")):
        bus.send(cls, cls(cents=2**31))
    with pytest.raises(IncompatibleSchemaError, match="field 1 of Money was int64"):
        bus.send(cls := message("TYPE_INT32"), cls())


def test_old_avro_records_get_defaults_aliases_and_exact_branches(bus):
    state = {"type": "enum", "name": "State", "symbols": ["new", "lost"]}
    old = record({"name": "state", "type": state}, {"name": "n", "type": "long"})
    bus.send(Avro(schema=old), {"state": "new", "n": 2**53 + 1})
    bus.send(Avro(schema=old), {"state": "lost", "n": 2**53 + 1})
    money = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    days = {"type": "array", "items": {"type": "int", "logicalType": "date"}}
    state |= {"symbols": ["new"], "default": "new"}
    new = record(
        {"name": "was", "type": ["null", state], "default": None},
        {"name": "state", "type": "State"},
        {"name": "id", "aliases": ["n"], "type": ["double", "long"]},
        {"name": "tax", "type": [money, "null"], "default": "\xff"},
        {"name": "days", "type": days, "default": [1]},
    )
    bus.send(Avro(schema=new), given := {"state": "new", "id": 2**53 + 1})
    read = bus.values(Avro(schema=new))
    defaults = {"was": None, "tax": Decimal("-0.01"), "days": [dt.date(1970, 1, 2)]}
    assert read == [given | defaults] * 3
    assert read[0]["days"] is not read[1]["days"]


@pytest.mark.parametrize("source", ["generated", "edited", "given"])
def test_a_model_moves_over_from_confluents_json_serializer(bus, source):
    line = make_model("pydantic", "Line", at=dt.datetime, note=(str, ""))
    model = order("pydantic", line)
    schema = model.model_json_schema() | ({} if source == "generated" else {"description": "x"})
    sent = model(due=[line(at=MOMENT)])
    write = JSONSerializer(json.dumps(schema), bus.registry)
    bus.send(bytes, write(sent.model_dump(mode="json"), bus.context))
    bus.send(Json(model, schema=schema if source == "given" else None), sent)
    assert bus.values(model) == [sent, sent]
    assert len(bus.registry.get_versions(bus.subject)) == 1 + (source == "edited")


def test_a_model_moves_over_from_confluents_avro_serializer(bus):
    at = {"type": "long", "logicalType": "timestamp-millis"}
    schema = record({"name": "id", "type": "int"}, {"name": "at", "type": at})
    fields = {"id": 1, "at": MOMENT.replace(microsecond=0)}
    bus.send(bytes, AvroSerializer(bus.registry, json.dumps(schema))(fields, bus.context))
    model = make_model("dataclasses", "Order", id=int, at=dt.datetime)
    for codec in (Avro(model, schema=schema), Avro(model)):
        bus.send(codec, model(**fields))
    assert bus.values(Avro(model)) == [model(**fields)] * 3


def test_an_avro_key_has_confluents_bytes_unless_they_mean_another_key(bus):
    model = make_model("dataclasses", "Key", id=float | int)
    topic, keys = Topic(bus.name, key=Avro(model)), [model(id=1), model(id=2**53 + 1)]
    for key in keys:
        bus.producer.send(topic, b"", key=key)
    schema = bus.registry.get_latest_version(f"{bus.name}-key").schema
    theirs = AvroSerializer(bus.registry, schema)({"id": 1}, SerializationContext(bus.name, "key"))
    assert bus.broker.records(bus.name)[0].key == theirs
    assert [each.key for each in bus.broker.records(topic)] == keys


@each_codec
@pytest.mark.parametrize(("known", "added"), [("open", "on-hold"), (1, 2)])
def test_a_worker_stops_at_a_member_that_its_type_lacks(bus, kind, known, added):
    dead = bus.name
    bus.new_topic()
    old = make_model(
        "pydantic", "Order", n=pydantic.PositiveInt, due=list[dict[str, Literal[known]]]
    )
    new = make_model("pydantic", "Order", n=int, due=list[dict[str, Literal[known, added]]])
    for n, state in ((-1, known), (1, added), (1, known)):
        bus.send(kind(new), new(n=n, due=[{"a": state}]))
    topic = Topic(bus.name, value=kind(old))
    with (
        Consumer(bus.broker.address, topic, group=bus.name, start="earliest") as consumer,
        pytest.raises(DecodeError) as raised,
    ):
        consumer.run(lambda _: consumer.stop(), order="partition", dead_letters=dead)
    assert raised.value.offset == 1
    assert len(bus.broker.records(dead)) == 1


MAIL, SMS, FAX = (make_model("pydantic", each, kind=Literal[each]) for each in ("M", "S", "F"))


def state(symbols):
    return Enum("State", {each: each for each in symbols})


def job(name="Job", **fields):
    fields = {key: each if type(each) is tuple else (each, ...) for key, each in fields.items()}
    return pydantic.create_model(name, **fields)


@pytest.mark.parametrize(
    ("kind", "library", "narrow", "wide", "value"),
    [
        (Json, "dataclasses", Literal["a"], Literal["b", "a"], "a"),
        (Json, "pydantic", Literal["a"], Literal["b", "a"], "a"),
        (Json, "pydantic", dt.date, dt.date | dt.datetime, MOMENT.date()),
        (Json, "pydantic", Colour, Colour | None, Colour.RED),
        (Json, "pydantic", MAIL | FAX, MAIL | SMS | FAX, FAX(kind="F")),
        (Avro, "dataclasses", Literal["a"], Literal["a", "b"], "a"),
        (Avro, "pydantic", MAIL | SMS, MAIL | SMS | FAX, SMS(kind="S")),
    ],
)
def test_senders_with_fewer_members_deploy_in_any_order(bus, kind, library, narrow, wide, value):
    narrow, wide = order(library, narrow), order(library, wide)
    for models in ((narrow, wide, narrow), (wide, narrow, wide)):
        bus.new_topic()
        for model in models:
            bus.send(kind(model), model(due=[value]))
        for model in (narrow, wide):
            assert bus.values(kind(model)) == [model(due=[value])] * 3
    assert bus.registry.get_versions(bus.subject) == [1]


@pytest.mark.parametrize(
    ("narrow", "wide", "value"),
    [
        (Literal["a"], Literal["a", "b"], "a"),
        (state("ab"), state("abc"), "b"),
        (state("cb"), state("abc"), "c"),
        (dict[str, state("c")] | None, dict[str, state("abc")] | None, {"k": "c"}),
        (MAIL | FAX, MAIL | SMS | FAX, {"kind": "F"}),
        (job("Inner", to=state("b")), job("Inner", n=(int, 7), to=state("ab")), {"to": "b"}),
    ],
)
def test_avro_senders_that_lack_members_and_fields_deploy_in_any_order(bus, narrow, wide, value):
    last = (SMS, SMS(kind="S"))  # the wide union defines this type before this field does
    models = (
        job(due=narrow, last=last),
        job(due=narrow, note=(str, "none"), last=last),
        job(first=(wide | None, None), due=wide, note=(str, "none"), last=last),
    )
    for deployments in itertools.permutations(models):
        bus.new_topic()
        for model in deployments * 2:
            with Producer(bus.broker.address) as producer:
                producer.send(Topic(bus.name, value=Avro(model)), model(due=value))
        assert len(bus.registry.get_versions(bus.subject)) == 3
        for model in models:
            read = bus.values(Avro(model))
            assert read == [model(due=value)] * 6
            assert [each.model_fields_set for each in read] == [{"due"}] * 6


def deploy_twice(bus, kind, deployments):
    """Send each pair of a type and a value from a new producer; return the values."""
    bus.new_topic()
    for model, value in deployments * 2:
        with Producer(bus.broker.address) as producer:
            producer.send(Topic(bus.name, value=kind(model)), value)
    assert len(bus.registry.get_versions(bus.subject)) <= len(deployments)
    return [value for _, value in deployments * 2]


def read_with_confluent(bus, kind):
    """Read each record with its registered schema, against which JSON is validated."""
    if kind is Json:
        read = JSONDeserializer(None, schema_registry_client=bus.registry)
    else:
        read = AvroDeserializer(bus.registry)
    return [read(each, bus.context) for each in bus.values(bytes)]


def read_with_apache(bus):
    def read(data):
        schema = avro.schema.parse(bus.registry.get_schema(int.from_bytes(data[1:5])).schema_str)
        datum = avro.io.DatumReader(schema).read(
            avro.io.BinaryDecoder(rest := io.BytesIO(data[5:]))
        )
        assert not rest.read()
        return datum

    return list(map(read, bus.values(bytes)))


def tagged(union):
    return Annotated[union, pydantic.Field(discriminator="kind")]


@diagonal
@each_codec
@pytest.mark.parametrize(
    ("library", "narrow", "wide", "known", "added"),
    [
        ("dataclasses", Literal["b"], Literal["a", "b"], "b", "a"),
        ("msgspec", state("b") | None, state("ab") | None, "b", "a"),
        ("pydantic", list[Literal["b"]], list[Literal["a", "b"]], ["b"], ["a"]),
        ("dataclasses", str, str | None, "b", None),
        ("pydantic", FAX, tagged(MAIL | FAX), {"kind": "F"}, {"kind": "M"}),
        ("pydantic", str | None, int | str | None, "b", 1),
        ("pydantic", tagged(MAIL | FAX), tagged(MAIL | SMS | FAX), {"kind": "F"}, {"kind": "S"}),
    ],
)
def test_a_hotfix_and_a_rolled_back_class_both_send(bus, kind, library, narrow, wide, known, added):
    def release(annotation, due, **notes):
        model = make_model(library, "Job", due=annotation, **dict.fromkeys(notes, (str, "")))
        return model, Json(model).decode(json.dumps({"due": due, **notes}).encode())

    def plain(value):
        return json.loads(Json(type(value)).encode(value))

    first, second = release(narrow, known), release(wide, added)
    hotfix, merged = release(narrow, known, note="n"), release(wide, added, note="m")
    for deployments in (
        (first, second, hotfix, merged),
        (second, hotfix, first),
        (hotfix, second),
        (first, release(wide, added, other="o"), hotfix, merged),
    ):
        sent = list(map(plain, deploy_twice(bus, kind, deployments)))
        assert read_with_confluent(bus, kind) == sent
        expected = [(each["due"], each.get("note", "")) for each in sent]
        assert [(plain(each)["due"], each.note) for each in bus.values(kind(merged[0]))] == expected


@each_codec
def test_a_hotfix_may_add_another_kind_of_job_or_a_field_to_one(bus, kind):
    mail, call = job("M", kind=Literal["M"], cc=(str, "")), job("C", kind=Literal["C"])
    deployments = [
        (MAIL, MAIL(kind="M")),
        (MAIL | SMS, SMS(kind="S")),
        (MAIL | FAX, FAX(kind="F")),
        (mail, mail(kind="M", cc="c")),
        (call | mail, call(kind="C")),
    ]
    sent = [each.model_dump() for each in deploy_twice(bus, kind, deployments)]
    assert read_with_confluent(bus, kind) == sent
    read = bus.values(kind(mail | SMS | FAX | call))
    assert [each.model_dump(exclude_defaults=True) for each in read] == sent


@each_codec
@pytest.mark.parametrize("library", ["dataclasses", "pydantic"])
def test_a_hotfix_with_an_incompatible_change_is_refused(bus, kind, library):
    def send(fields):
        model = make_model(library, "Job", **fields)
        value = Json(model).decode(b'{"due": "a", "to": "a", "ids": [], "total": 1}')
        bus.send(kind(model), value)

    send(first := {"due": state("ab"), "to": Literal["a", "b"], "ids": list[str]})
    send(first | {"due": state("abc"), "n": (int | None, None)})
    note = {"note": (str, "")}
    for change in (
        {"total": int},
        {"ids": list[int]},
        {"ids": list[UUID]},
        {"ids": list[Literal["a"]]},
        {"n": (str | None, None)},
        {"n": (state("a") | None, None), "due": Literal["a", "b"]},
        {"due": state("ax")},
        {"to": Literal["a", "x"]},
    ):
        with pytest.raises(IncompatibleSchemaError):
            send(first | change | note)
    assert bus.registry.get_versions(bus.subject) == [1, 2]
    bus.registry.set_compatibility(bus.subject, "BACKWARD_TRANSITIVE")
    send(first | note)


def replacing_releases(kind, change, imported):
    """Three classes; the last replaces what the second added. Also return the name of that."""
    if kind is None:
        imported = imported if change == "member" else None
        changes = [([1], []), ([1], [2]), ([1], [3])]
        return [releases.protobuf_job(*each, imported=imported) for each in changes], "'note2'"
    if change == "field":
        lines = [job("Line", id=int, **each) for each in ({}, {"b": (int, 0)}, {"c": (int, 0)})]
    else:
        lines = [job("Line", to=Literal[*each]) for each in ("a", "ab", "ac")]
    return [job(lines=(list[each], [])) for each in lines], f"{change} 'b' of lines[]"


@pytest.mark.parametrize("kind", [Json, Avro, None], ids=["json", "avro", "protobuf"])
@pytest.mark.parametrize("change", ["field", "member"])
@pytest.mark.parametrize("on_replace", ["warn", "allow", "refuse"])
def test_a_replaced_member_is_named_unless_allowed(bus, caplog, kind, change, on_replace):
    def send(model):
        bus.send(kind(model) if kind else model, model(), on_replace=on_replace)

    (first, second, third), name = replacing_releases(kind, change, f"{bus.name}.proto")
    for model in (first, second, first):
        send(model)
    assert bus.subject not in caplog.text
    if on_replace == "refuse":
        with pytest.raises(IncompatibleSchemaError):
            send(third)
        assert bus.registry.get_versions(bus.subject) == [1, 2]
    else:
        send(third)
    assert (name in caplog.text) is (on_replace == "warn")


def test_a_rename_that_keeps_the_values_is_no_replacement(bus):
    old = {"name": "a", "type": "int", "default": 0}
    for field in (old, old | {"name": "b", "aliases": ["a"]}):
        bus.send(codec := Avro(schema=record(field)), {field["name"]: 7}, on_replace="refuse")
    assert bus.values(codec) == [{"b": 7}] * 2
    bus.new_topic()
    for name in ("Line", "Item"):
        bus.send(model := job(line=job(name, n=int)), model(line={"n": 7}), on_replace="refuse")
    assert [each.line.n for each in bus.values(model)] == [7, 7]


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_protobuf_field_is_known_by_its_number_which_may_be_reserved(bus, is_imported):
    def send(name, number, **more):
        field = {"name": name, "number": number, "type": "TYPE_INT64", "label": "LABEL_OPTIONAL"}
        file = functools.partial(descriptor_pb2.FileDescriptorProto, syntax="proto3")
        inner = file(
            name=f"{bus.name}.proto", message_type=[{"name": "A", "field": [field], **more}]
        )
        outer = file(name="b.proto", dependency=[inner.name], message_type=[{"name": "B"}])
        cls = message_factory.GetMessages([inner, outer])["B" if is_imported else "A"]
        bus.send(cls, cls(), on_replace="refuse")

    send("a", 1)
    send("b", 1)
    with pytest.raises(IncompatibleSchemaError, match="field 'b' of A"):
        send("c", 2)
    send("c", 2, reserved_range=[{"start": 1, "end": 2}])


def test_on_replace_is_checked():
    with pytest.raises(InvalidArgumentError, match="on_replace"):
        Topic("t", on_replace=True)


def test_a_renamed_class_must_keep_the_types_of_its_fields(bus):
    def send(name, value):
        inner = make_model("dataclasses", name, at=type(value))
        bus.send(model := order("dataclasses", inner), model(due=[inner(value)]))

    send("Slot", "tomorrow")
    with pytest.raises(IncompatibleSchemaError, match="was str"):
        send("Delivery", MOMENT)


@pytest.mark.parametrize(
    ("kind", "old", "new"), [(Json, "abcd", b"abcd"), (Json, b"abcd", "abcd"), (Avro, 5, MOMENT)]
)
def test_a_field_keeps_its_type_although_another_task_has_its_name(bus, kind, old, new):
    def send(**values):
        tasks = [msgspec.defstruct(n, [("to", type(e))], tag=True) for n, e in values.items()]
        model = order("msgspec", functools.reduce(operator.or_, tasks))
        bus.send(kind(model), model(due=[]))

    send(Mail=old, Sms=old)
    with pytest.raises(IncompatibleSchemaError, match=r"field due\[].to was"):
        send(Mail=new, Sms=old)
    send(Mail=old, Sms=old, Fax=new)


@each_codec
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_hotfix_keeps_a_uuid_that_became_a_string(bus, kind, library):
    first, second = order(library, UUID), order(library, str | None)
    hotfix = make_model(library, "Order", due=list[UUID], note=(str, ""))
    one = UUID(int=1)
    deployments = [(first, one), (second, str(one)), (hotfix, one)]
    deploy_twice(bus, kind, [(model, model(due=[value])) for model, value in deployments])
    assert [each["due"] for each in read_with_confluent(bus, kind)[1:3]] == [[str(one)]] * 2
    for model, value in deployments:
        assert bus.values(kind(model)) == [model(due=[value])] * 6


@pytest.mark.parametrize(
    ("narrow", "wide", "value", "read"),
    [("INT32", "INT64", -5, -5), ("SINT32", "SINT64", -5, -5), ("STRING", "BYTES", "a", b"a")],
)
def test_a_protobuf_hotfix_keeps_a_type_that_was_promoted(bus, narrow, wide, value, read):
    def message(*kinds):
        fields = [
            {"name": f"f{n}", "number": n, "type": f"TYPE_{kind}", "label": "LABEL_OPTIONAL"}
            for n, kind in enumerate(kinds, 1)
        ]
        file = descriptor_pb2.FileDescriptorProto(
            name="m.proto", syntax="proto3", message_type=[{"name": "Job", "field": fields}]
        )
        return message_factory.GetMessages([file])["Job"]

    first, second, hotfix = message(narrow), message(wide), message(narrow, "BOOL")
    sent = first(f1=value), second(f1=read), hotfix(f1=value, f2=True)
    deploy_twice(bus, lambda cls: cls, [(type(each), each) for each in sent])
    assert [each.f1 for each in bus.values(second)] == [read] * 6
    assert bus.values(hotfix)[-1] == sent[-1]
    assert f"{wide.lower()} f1" in bus.registry.get_latest_version(bus.subject).schema.schema_str


@each_codec
@pytest.mark.parametrize(
    ("narrow", "wide", "value"),
    [(pydantic.PositiveInt, int, -1), (int, int | None, None), (Literal[1], Literal[1, 2], 2)],
)
def test_a_sender_of_one_task_may_loosen_a_shared_field(bus, kind, narrow, wide, value):
    old, new = (job("M", kind=Literal["M"], to=each) for each in (narrow, wide))
    sms = job("S", kind=Literal["S"], to=str)
    deployments = [(old | sms, sms(kind="S", to="a")), (new, new(kind="M", to=value))]
    sent = deploy_twice(bus, kind, deployments)
    assert bus.values(kind(new | sms)) == sent
    assert read_with_confluent(bus, kind) == [each.model_dump() for each in sent]
    with pytest.raises(IncompatibleSchemaError):
        bus.send(kind(other := job("M", kind=Literal["M"], to=UUID)), other(kind="M", to="0" * 32))


def test_given_avro_schemas_deploy_in_any_order(bus):
    def release(symbols, kinds, tries, *more):
        money = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
        fields = [
            {"name": "due", "type": {"type": "enum", "name": "State", "symbols": list(symbols)}},
            {"name": "was", "type": "acme.State"},
            {"name": "to", "type": kinds},
            {"name": "cost", "type": money},
            {"name": "tries", "type": "int", "default": tries},
            *({"name": name, "type": "string", "default": ""} for name in more),
        ]
        schema = {"type": "record", "name": "Job", "namespace": "acme", "fields": fields}
        return schema, {"due": symbols[0], "was": "b", "to": ("long", tries), "cost": Decimal(1)}

    kinds = ["double", "long"]
    versions = release("b", kinds, 1), release("ab", ["null", *kinds], 2)
    for deployments in itertools.permutations([*versions, release("b", kinds, 3, "note")]):
        sent = deploy_twice(bus, lambda schema: Avro(schema=schema), deployments)
        expected = [each | dict.fromkeys(("to", "tries"), each["to"][1]) for each in sent]
        for read in (read_with_apache(bus), bus.values(Avro(schema=versions[1][0]))):
            assert [{name: each[name] for name in expected[0]} for each in read] == expected
            assert {type(each["to"]) for each in read} == {int}
    for schema, value in (release("x", kinds, 1), release("b", ["string", "long"], 1)):
        with pytest.raises(IncompatibleSchemaError):
            bus.send(Avro(schema=schema), value | {"was": value["due"]})


def avro_enum(symbols):
    return {"type": "enum", "name": "State", "symbols": list(symbols), "default": "b"}


PAID, REFUNDED = ({"type": "record", "name": each, "fields": []} for each in ("Paid", "Refunded"))


@pytest.mark.parametrize(
    ("wide", "own", "value", "data"),
    [
        ([avro_enum("ab"), "string", "null"], [avro_enum("b"), "string"], "a", b"\2\2a"),
        (["null", REFUNDED, PAID], [PAID, REFUNDED], {}, b"\4"),
        (["bytes", "string", "null"], ["string", "bytes"], "a", b"\2\2a"),
        (["double", "long"], "long", 1, b"\2\2"),
    ],
)
def test_a_given_avro_schema_chooses_the_branch_of_a_wider_one(bus, wide, own, value, data):
    bus.send(Avro(schema=record({"name": "x", "type": wide})), {"x": value})
    default = "b" if avro_enum("b") == own[0] else value
    codec = Avro(schema=record({"name": "x", "type": own, "default": default}))
    bus.send(codec, {"x": value})
    bus.send(codec, {})
    assert bus.values(bytes)[1][5:] == data
    assert read_with_apache(bus)[1:] == [{"x": value}, {"x": default}]


@pytest.mark.parametrize(
    ("wide", "own", "value"),
    [(["null", "int"], "int", None), (["null", avro_enum("ab")], avro_enum("b"), "a")],
)
def test_a_given_avro_schema_refuses_the_values_of_a_wider_one(bus, wide, own, value):
    bus.send(Avro(schema=record({"name": "x", "type": wide})), {"x": value})
    with pytest.raises(EncodeError, match="does not fit"):
        bus.send(Avro(schema=record({"name": "x", "type": own})), {"x": value})


@pytest.mark.parametrize("draft", [4, 7])
def test_a_json_hotfix_may_have_an_old_draft_and_its_own_id(bus, draft):
    def send(number, members, **more):
        schema = {
            "$schema": f"http://json-schema.org/draft-0{draft}/schema#",
            "$id": f"urn:job:{number}",
            "type": "object",
            "properties": {"x": {"enum": members}, **more},
            "additionalProperties": False,
        }
        bus.send(Json(dict, schema=schema), {"x": members[0]})

    send(1, [1])
    send(2, [1, 2])
    send(3, [1], note={"type": "string"})
    assert read_with_confluent(bus, Json) == [{"x": 1}] * 3
    with pytest.raises(IncompatibleSchemaError):
        send(4, [True])


@pytest.mark.parametrize("section", ["$defs", "definitions"])
def test_given_json_schemas_deploy_in_any_order(bus, section):
    def release(symbols, kinds, **more):
        fields = {"due": {"$ref": f"#/{section}/State"}, "to": {"type": kinds}}
        schema = {
            "type": "object",
            "properties": fields | {name: {"type": "string"} for name in more},
            "additionalProperties": False,
            section: {"State": {"enum": list(symbols)}},
        }
        return schema, {"due": symbols[0], "to": "t", **more}

    versions = release("b", "string"), release("ab", ["string", "null"])
    for deployments in itertools.permutations([*versions, release("b", "string", note="n")]):
        sent = deploy_twice(bus, lambda schema: Json(dict, schema=schema), deployments)
        assert read_with_confluent(bus, Json) == sent
    for schema, value in (release("x", "string"), release("b", "integer")):
        with pytest.raises(IncompatibleSchemaError):
            bus.send(Json(dict, schema=schema), value)


def test_a_hotfix_is_not_written_under_another_logical_type(bus):
    def send(unit, *kinds):
        at = {"name": "at", "type": {"type": "long", "logicalType": f"timestamp-{unit}"}}
        bus.send(Avro(schema=record(at, {"name": "n", "type": kinds})), {"at": MOMENT, "n": 1})

    send("micros", "long", "string")
    with pytest.raises(IncompatibleSchemaError, match="keep the former fields"):
        send("millis", "long")
    assert bus.registry.get_versions(bus.subject) == [1]


def test_an_avro_timestamp_in_a_key_does_not_become_a_float(bus):
    old, new = job(at=dt.datetime), job(at=float)
    bus.producer.send(Topic(bus.name, key=Avro(old)), b"", key=old(at=MOMENT))
    with pytest.raises(IncompatibleSchemaError, match="was datetime"):
        bus.producer.send(Topic(bus.name, key=Avro(new)), b"", key=new(at=1))


def test_a_version_with_a_malformed_keyword_is_not_widened(bus):
    schema = {"type": "object", "properties": {"kind": {"type": "integer"}}, "$defs": []}
    bus.registry.register_schema(bus.subject, Schema(json.dumps(schema), "JSON"))
    with pytest.raises(IncompatibleSchemaError):
        bus.send(Json(MAIL | SMS), MAIL(kind="M"))


@each_codec
def test_a_key_keeps_its_bytes_when_its_schema_is_widened_again(bus, kind):
    hotfix = job(due=state("a"), n=(int, 0))
    for model in (job(due=state("ab")), hotfix, job(due=state("abc"), n=(int, 0)), hotfix):
        with Producer(bus.broker.address) as producer:
            producer.send(Topic(bus.name, key=kind(model)), b"", key=model(due="a"))
    records = bus.broker.records(bus.name)
    assert records[1].key == records[3].key


def test_avro_sender_that_lacks_a_member_must_still_keep_the_level_and_the_types(bus):
    wide = job(id=int, due=state("ab"))
    bus.send(Avro(wide), wide(id=1, due="a"))
    bus.registry.set_compatibility(bus.subject, "FULL")
    for model in (job(due=state("a")), job(id=str, due=state("a")), job(id=int, due=state("ac"))):
        with pytest.raises(IncompatibleSchemaError):
            bus.send(Avro(model), model(id="1", due="a"))
    assert bus.registry.get_versions(bus.subject) == [1]


@pytest.mark.parametrize(
    ("narrow", "wide", "value", "stored", "foreign"),
    [
        (dt.date, dt.datetime | dt.date, MOMENT.date(), MOMENT.date(), "text"),
        (Colour, Colour | None, Colour.RED, Colour.RED.value, None),
        (float, int | float | None, 1, 1.0, "text"),
        (str, int | str, "text", "text", 1),
    ],
)
def test_avro_sender_writes_only_its_own_branch(bus, narrow, wide, value, stored, foreign):
    narrow, wide = order("dataclasses", narrow), order("pydantic", wide)
    bus.send(Avro(wide), wide(due=[]))
    bus.send(Avro(narrow), narrow(due=[value]))
    with pytest.raises(EncodeError, match="due"):
        bus.send(Avro(narrow), narrow(due=[foreign]))
    assert bus.registry.get_versions(bus.subject) == [1]
    assert bus.values(Avro(narrow))[1] == narrow(due=[value])
    for read in (read_with_apache(bus), read_with_confluent(bus, Avro)):
        assert repr(read[1]) == repr({"due": [stored]})


@each_codec
def test_one_task_of_a_union_has_the_same_bytes_as_key_and_value(bus, kind):
    for model in (job("M", to=str) | SMS, SMS):
        topic = Topic(bus.name, key=kind(model), value=kind(model))
        bus.producer.send(topic, SMS(kind="S"), key=SMS(kind="S"))
    assert len({(each.key, each.value) for each in bus.broker.records(bus.name)}) == 1
    assert [(e.key, e.value) for e in bus.broker.records(topic)] == [(SMS(kind="S"),) * 2] * 2


@pytest.mark.parametrize(
    ("kind", "second"),
    [(Avro, {}), (Avro, {"n": float}), (Json, {"n": float}), (Json, {"n": (int | None, None)})],
)
def test_a_hotfix_keeps_a_field_that_was_removed_or_promoted(bus, kind, second):
    models = job(id=int, n=int), job(id=int, **second), job(id=int, n=int, note=(str, ""))
    sent = deploy_twice(bus, kind, [(each, each(id=1, n=2)) for each in models])
    assert read_with_confluent(bus, kind) == [each.model_dump() for each in sent]


@each_codec
@pytest.mark.parametrize("seed", range(sliced(ci=1, full=4)))
def test_generated_releases_rollbacks_and_hotfixes_keep_sending(bus, kind, seed):
    rng, history, sent = random.Random(seed), [], []
    bus.registry.set_compatibility(bus.subject, "BACKWARD_TRANSITIVE" if seed & 2 else "BACKWARD")
    for number in range(10):
        tasks = rng.choice(history[-3:]) if history else releases.FIRST
        if history and rng.random() < 0.85:  # otherwise a rollback
            tasks = releases.change(rng, tasks, number)
        history.append(tasks)
        one = dict([rng.choice(list(tasks.items()))])  # a service that sends only this task
        for declared in (tasks, one)[: rng.randint(1, 2)]:
            model, values = releases.build(rng, declared, enveloped=seed & 1)
            topic = Topic(bus.name, value=kind(model))
            for value in values:
                bus.producer.send(topic, value)
            with Consumer(bus.broker.address, topic, start=len(sent)) as consumer:
                assert [each.value for each in itertools.islice(consumer, len(values))] == values
            sent += [each.model_dump(mode="json") for each in values]
    for read in (
        read_with_confluent(bus, kind),
        *([read_with_apache(bus)] if kind is Avro else []),
    ):
        assert json.dumps(read, sort_keys=True) == json.dumps(sent, sort_keys=True)
    versions = bus.registry.get_versions(bus.subject)
    for broken in ({"required": ("union", [int])}, {"enum": ("enum", ["renamed"])}):
        tasks = history[-1] | {"Mail": history[-1]["Mail"] | broken}
        model, values = releases.build(rng, tasks, enveloped=seed & 1)
        with pytest.raises(IncompatibleSchemaError):
            bus.send(kind(model), values[0])
    assert bus.registry.get_versions(bus.subject) == versions


@pytest.mark.parametrize("seed", range(2))
def test_generated_protobuf_hotfixes_keep_sending(bus, seed):
    rng, history = random.Random(seed), [([1], []), ([2, 1], []), ([1], [3]), ([2], [])]
    for number in range(4, 8):
        tasks, notes = rng.choice(history[:3] + history[4:])
        history.append(rng.choice([([number, *tasks], notes), (tasks, [*notes, number])]))
    imported = f"{bus.name}.proto" if seed & 1 else None
    for tasks, notes in history:
        cls = releases.protobuf_job(tasks, notes, imported=imported)
        bus.send(
            cls, sent := cls(**{f"task{tasks[0]}": {"id": 1}, **{f"note{n}": "" for n in notes}})
        )
        read = ProtobufDeserializer(cls, {"use.deprecated.format": False}, bus.registry)
        assert bus.values(cls)[-1] == read(bus.values(bytes)[-1], bus.context) == sent
    for tasks, notes in (([9], []), ([1], [2])):  # a renamed task, and a reused field number
        with pytest.raises(IncompatibleSchemaError):
            bus.send(cls := releases.protobuf_job(tasks, notes, imported=imported), cls())


@each_codec
def test_another_class_may_register_between_any_two_requests(bus, kind):
    def interrupted(operation, step):
        response = None
        for count in itertools.count():
            try:
                request = operation.send(response)
            except StopIteration as end:
                return end.value, count
            if count == step:
                bus.send(kind(MAIL | call), call(kind="C"))
            response = yield request

    call = job("C", kind=Literal["C"])
    with Producer(bus.broker.address) as producer:
        for step in itertools.count():
            bus.new_topic()
            for model in (MAIL, MAIL | SMS):
                bus.send(kind(model), MAIL(kind="M"))
            session, deadline = producer._session, producer._deadline(60)
            operation = register(session, bus.subject, kind(MAIL | FAX), deadline)
            found, count = producer._run(interrupted(operation, step))
            assert '"F"' in bus.registry.get_schema(int.from_bytes(found.frame)).schema_str
            if step >= count:
                break
            assert bus.registry.get_versions(bus.subject) == [1, 2, 3, 4]


class Job(pydantic.BaseModel):
    id: int
    then: "list[Job]"


@pytest.mark.parametrize(("id_type", "id_bytes"), [("int", b"\2"), (["null", "long"], b"\2\2")])
def test_an_avro_schema_in_javas_notation_is_followed_and_read(bus, id_type, id_bytes):
    then = {"name": "then", "doc": "a//b", "type": {"type": "array", "items": {"type": "Job"}}}
    text = "/* jobs */" + json.dumps(
        record({"name": "id", "type": id_type}, then) | {"name": "Job"}
    )
    frame = bus.registry.register_schema(bus.subject, Schema(text, "AVRO")).to_bytes(5)
    bus.send(bytes, frame + id_bytes + b"\0")
    sent = Job(id=2, then=[first := Job(id=1, then=[])])
    for codec in (Avro(Job), Avro(Job, schema=text)):
        bus.send(codec, sent)
    assert bus.values(Avro(Job)) == [first, sent, sent]


def test_an_avro_schema_that_only_the_registry_parses_gives_a_typed_error(bus):
    money = {"type": "bytes", "logicalType": "decimal", "precision": 1, "scale": 2}
    text = json.dumps(record({"name": "due", "type": money}))
    bus.registry.register_schema(bus.subject, Schema(text, "AVRO"))
    with pytest.raises(IncompatibleSchemaError, match="cannot interpret version 1"):
        bus.send(Avro(model := job("Order", due=bytes)), model(due=b""))


def test_sender_may_drop_only_optional_fields_and_change_its_docstring(bus):
    wide = pydantic.create_model("Job", id=(int, ...), title=(str, ""))
    narrow = pydantic.create_model("Job", __doc__="Edited.", id=(int, ...))
    broken = pydantic.create_model("Job", title=(str, ""))
    bus.send(wide, wide(id=1))
    bus.send(narrow, narrow(id=2))
    with pytest.raises(IncompatibleSchemaError):
        bus.send(broken, broken())
    assert [each.id for each in bus.values(wide)] == [1, 2]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        *((kind, {"to": (Literal["mail", "sms"], "sms")}) for kind in (Json, Avro)),
        *((kind, {"n": (int, -1)}) for kind in (Json, Avro)),
        (Json, {"added": (int, 0)}),
    ],
)
def test_queue_keeps_a_newer_job_for_a_consumer_that_can_read_it(bus, kind, fields):
    known = {"to": (Literal["mail"], "mail"), "n": (pydantic.PositiveInt, 1)}
    old = pydantic.create_model("Job", __config__={"extra": "forbid"}, **known)
    new = pydantic.create_model("Job", **known | fields)
    bus.admin.create_queue(bus.name, bus.name, retry=Retry(1))
    for model in (old, new, old):
        bus.send(kind(model), model())
    for model, offsets, set_aside in ((old, [0, 2], 1), (new, [1], 0)):
        topic = Topic(bus.name, value=kind(model))
        with QueueConsumer(bus.broker.address, topic, group=bus.name) as queue:
            for offset in offsets:
                [record] = queue.poll(1, timeout=30)
                assert record.offset == offset
                queue.done(record)
            assert queue.health().set_aside == set_aside


@diagonal
@each_codec
@pytest.mark.parametrize(
    ("narrow", "wide", "other", "value"),
    [
        (pydantic.PositiveInt, int, int, -1),
        (Literal["a"], Literal["a", "b"], Literal["b"], "b"),
        (Literal["a"], Literal["a", "b"], str, "b"),
    ],
)
def test_queue_keeps_a_job_whose_value_only_another_task_allows(
    bus, kind, narrow, wide, other, value
):
    old, new = (job("M", kind=Literal["M"], to=each) for each in (narrow, wide))
    sms = job("S", kind=Literal["S"], to=other)
    bus.admin.create_queue(bus.name, bus.name, retry=Retry(1))
    for each in (new(kind="M", to=value), sms(kind="S", to=value)):
        bus.send(kind(model := job(task=new | sms)), model(task=each))
    topic = Topic(bus.name, value=kind(job(task=old | sms)))
    with QueueConsumer(bus.broker.address, topic, group=bus.name) as queue:
        [record] = queue.poll(1, timeout=30)
        queue.done(record)
        assert (record.offset, queue.health().set_aside) == (1, 1)
