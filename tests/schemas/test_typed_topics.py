"""Typed topics with the registry: Confluent's serializers, evolution and permissions."""

import itertools
import json

import anyio
import pytest

from tests.broker.matrices import diagonal

pytest.importorskip("confluent_kafka.schema_registry", reason="confluent-kafka is not installed")

from confluent_kafka.schema_registry import Schema, SchemaReference
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from google.protobuf import message_factory

from streambus_client import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    Avro,
    Consumer,
    Json,
    Nullable,
    Producer,
    Topic,
)
from streambus_client.errors import DecodeError, IncompatibleSchemaError, NotAllowedError
from tests.client.both import maybe_await, run_on
from tests.client.typed.models import LIBRARIES, MODELS, Order, make_model
from tests.client.typed.test_clients import read
from tests.schemas import test_permissions, test_serializers
from tests.schemas.test_serializers import decoded, messages, value_of

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
registry, world = test_serializers.registry, test_permissions.world
NUMBERS = itertools.count()


@pytest.fixture
def name(broker):
    with Admin(broker.address) as admin:
        admin.create_topic(name := f"typed-{next(NUMBERS)}", partitions=1)
    return name


def send(broker, topic, *values, **options):
    with Producer(broker.address, **options) as producer:
        producer.submit_many(topic, values)


def values(broker, topic, **options):
    with Consumer(broker.address, topic, start="earliest", **options) as consumer:
        return [value for batch in consumer.batches(until="end") for value in batch.values]


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("kind", [Json, Avro])
def test_confluent_reads_and_writes_models(broker, registry, name, kind, model):
    topic = Topic(name, value=model if kind is Json else Avro(model))
    send(broker, topic, model(id=1, note="é"))
    schema = registry.get_latest_version(f"{name}-value").schema.schema_str
    if kind is Json:
        serialize = JSONSerializer(schema, registry)
        deserialize = JSONDeserializer(None, schema_registry_client=registry)
    else:
        serialize, deserialize = AvroSerializer(registry, schema), AvroDeserializer(registry)
    [data] = values(broker, name)
    assert deserialize(data, value_of(name)) == {"id": 1, "note": "é"} == decoded(broker, data)
    send(broker, name, serialize({"id": 2, "note": ""}, value_of(name)))
    assert values(broker, topic) == [model(id=1, note="é"), model(id=2)]


@pytest.mark.parametrize("first_in_file", [False, True])
def test_confluent_reads_and_writes_protobuf(broker, registry, name, first_in_file):
    order, money = messages()
    message = money(cents=5) if first_in_file else order(id="a", price=money(cents=5))
    topic, settings = Topic(name, value=type(message)), {"use.deprecated.format": False}
    send(broker, topic, message)
    [data] = values(broker, name)
    deserialize = ProtobufDeserializer(type(message), settings, schema_registry_client=registry)
    assert deserialize(data, value_of(name)) == message
    theirs = ProtobufSerializer(type(message), registry, settings)(message, value_of(name))
    assert theirs == data
    send(broker, name, theirs, message.SerializeToString())
    assert values(broker, topic) == [message] * 3


def test_protobuf_of_another_message_or_format_is_an_error(broker, name):
    order, _ = messages()
    other = message_factory.GetMessageClass(order.DESCRIPTOR.file.message_types_by_name["Before"])
    send(broker, Topic(name, value=other), other())
    with pytest.raises(DecodeError, match=r"not acme\.Order"):
        values(broker, Topic(name, value=order))
    with pytest.raises(DecodeError, match="is PROTOBUF, not AVRO"):
        values(broker, Topic(name, value=Avro(Order)))


def test_protobuf_from_a_newer_file_with_other_indexes(broker, rest, name):
    _, money = messages()
    text = """syntax = "proto3"; package acme;
        message First {} message Money { int64 cents = 1; bool gross = 2; }"""
    frame = b"\0" + rest.register_ok(f"{name}-value", text, "PROTOBUF").to_bytes(4)
    send(broker, name, frame + b"\2\2" + b"\x08\x05\x10\x01")
    assert [each.cents for each in values(broker, Topic(name, value=money))] == [5]


def test_avro_whose_writer_used_references(broker, registry, name):
    def record(name, **fields):
        listed = [{"name": key, "type": each} for key, each in fields.items()]
        return json.dumps({"type": "record", "name": name, "fields": listed})

    registry.register_schema("shared/money", Schema(record("acme.Money", cents="int"), "AVRO"))
    uses = [SchemaReference("acme.Money", "shared/money", 1)]
    schema = Schema(
        record("acme.Sale", price="acme.Money", tax=["null", "acme.Money"]), "AVRO", uses
    )
    datum = {"price": {"cents": 5}, "tax": {"cents": 1}}
    send(broker, name, AvroSerializer(registry, schema)(datum, value_of(name)))
    money = make_model("dataclasses", "Money", cents=int)
    sale = make_model("dataclasses", "Sale", price=money, tax=money | None)
    assert values(broker, Topic(name, value=Avro(sale))) == [sale(money(5), money(1))]


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("kind", [Json, Avro])
def test_evolution(broker, name, kind, library):
    old_line = make_model(library, "Line", cents=int)
    new_line = make_model(library, "Line", cents=int, unit=(str, "kg"))
    old = make_model(library, "Order", line=old_line | None)
    new = make_model(library, "Order", line=new_line | None, note=(str | None, None))
    first, second = old(line=old_line(cents=1)), new(line=new_line(cents=1, unit="g"), note="n")
    send(broker, Topic(name, value=kind(old)), first)
    send(broker, Topic(name, value=kind(new)), second)
    send(broker, Topic(name, value=kind(old)), first)  # a producer that is not upgraded yet
    broken = make_model(library, "Order", line=new_line | None, total=int)
    with pytest.raises(IncompatibleSchemaError):
        send(broker, Topic(name, value=kind(broken)), broken(line=None, total=1))
    assert values(broker, Topic(name, value=kind(old))) == [first] * 3
    upgraded = new(line=new_line(cents=1))
    assert values(broker, Topic(name, value=kind(new))) == [upgraded, second, upgraded]


@pytest.mark.parametrize("model", MODELS)
def test_plain_json_and_tombstones(broker, rest, name, model):
    send(broker, name, b' {"id": 1, "unknown": true}', None)
    send(broker, Topic(name, value=Nullable(Json(model, registry=False))), model(id=2), None)
    assert values(broker, name)[2:] == [b'{"id":2,"note":""}', None]
    assert values(broker, Topic(name, value=Nullable(model))) == [
        model(id=1),
        None,
        model(id=2),
        None,
    ]
    assert f"{name}-value" not in rest.get("/subjects")


@pytest.mark.parametrize("shell_name", ["blocking", "asyncio", "trio"])
@pytest.mark.parametrize("how", ["poll", "batches", "one"])
@pytest.mark.parametrize("in_group", [False, True])
def test_schemas_are_fetched_while_reading(broker, name, shell_name, how, in_group):
    topic = Topic(name, key=Nullable(Avro(str)), value=Avro(Order))
    with Producer(broker.address) as producer:
        producer.send(topic, Order(0), key="k")
        producer.submit_many(name, [b"\0\0\1\0\0x", b"\0\xff\xff\xff\xffx", b"{}"])
        producer.send(topic, Order(4))

    async def scenario(shell):
        seen, group = [], name if in_group else None
        async with shell.consumer(broker.address, topic, group=group, start=0) as consumer:
            for _ in range(5):
                try:
                    seen += [(each.key, each.value) for each in await read(shell, consumer, how)]
                except DecodeError as error:
                    seen.append(error.offset)
        assert seen == [("k", Order(0)), 1, 2, 3, (None, Order(4))]

    run_on(shell_name, scenario)


def test_concurrent_and_cancelled_calls_lose_nothing(broker, name):
    topic = Topic(name, value=Avro(Order))

    async def scenario():
        async with AsyncProducer(broker.address) as producer, anyio.create_task_group() as tasks:
            for number in range(20):
                tasks.start_soon(producer.send, topic, Order(number))
        async with AsyncConsumer(broker.address, topic, start=0) as consumer:
            seen, timeouts_s = [], itertools.count(0, 0.0001)
            while not seen or seen[-1].offset < 19:
                with anyio.move_on_after(next(timeouts_s)):
                    seen += await consumer.poll()
        assert sorted(each.value.id for each in seen) == list(range(20))

    anyio.run(scenario)


@pytest.mark.parametrize("kind", ["json", "avro", "protobuf"])
def test_a_grant_on_the_topic_is_enough(world, kind):
    value = messages()[1](cents=1) if kind == "protobuf" else Order(1)
    topic = Topic(kind, value=Avro(Order) if kind == "avro" else type(value))
    world.admin.create_topic(topic, config={"schema_validation": "subject"})
    world.grant(f"write {kind}")
    send(world.broker, topic, value, security=world.login)
    world.grant(f"read {kind}")
    assert values(world.broker, topic, security=world.login) == [value]
    with pytest.raises(NotAllowedError, match="may not write"):
        send(world.broker, topic, value, security=world.login)


def test_a_write_grant_is_enough_to_change_the_class(world):
    world.admin.create_topic("changing")
    world.grant("write changing")
    old = make_model("dataclasses", "Order", id=int)
    for model in (old, Order, old):
        send(world.broker, Topic("changing", value=model), model(1), security=world.login)
    assert world.admin.schema_registry("GET", "/subjects/changing-value/versions") == [1, 2]


def test_protobuf_imports_need_a_grant_only_to_produce(world):
    order, _ = messages()
    topic = Topic("imports", value=order)
    world.admin.create_topic(topic)
    world.grant("write imports")
    with pytest.raises(NotAllowedError, match=r"subject:acme/money\.proto"):
        send(world.broker, topic, order(), security=world.login)
    for permission in ("write", "read"):
        world.grant("write imports", f"{permission} subject:acme/money.proto")
        send(world.broker, topic, order(), security=world.login)
    world.grant("read imports")
    assert values(world.broker, topic, security=world.login) == [order()] * 2


def test_a_forbidden_schema_does_not_skip_its_record(world):
    topic = Topic("foreign", value=Avro(int))
    world.admin.create_topic(topic)
    found = world.admin.schema_registry("POST", "/subjects/shared/versions", {"schema": '"int"'})
    world.grant("read foreign", "write foreign")
    send(world.broker, "foreign", b"\0" + found["id"].to_bytes(4) + b"\2", security=world.login)
    with Consumer(world.broker.address, topic, start=0, security=world.login) as consumer:
        for _ in range(2):
            with pytest.raises(NotAllowedError, match=r"foreign\[0\] at offset 0"):
                consumer.poll(timeout=30)
        world.grant("read foreign", "read subject:shared")
        assert [each.value for each in consumer.poll(timeout=30)] == [1]


@diagonal
@pytest.mark.parametrize("shell_name", ["blocking", "asyncio"])
@pytest.mark.parametrize("method", ["run", "transform"])
def test_only_invalid_records_become_dead_letters(world, shell_name, method):
    topic = Topic(f"work-{shell_name}-{method}", value=Avro(int))
    dead, login = Topic(f"{topic}.dead"), {"security": world.login}
    for each in (topic, dead):
        world.admin.create_topic(each, partitions=1)
    found = world.admin.schema_registry("POST", "/subjects/shared/versions", {"schema": '"int"'})
    valid, invalid = b"\0" + found["id"].to_bytes(4) + b"\2", b"\0\0\1\0\0x"
    grants = "read work-*", "write work-*", "read group:work-*"
    world.grant(*grants)
    send(world.broker, topic.name, valid, invalid, valid, **login)
    seen, address = [], world.broker.address

    async def scenario(shell):
        def handle(record, *_):
            seen.append(record.value)
            if record.offset == 2:
                consumer.stop()

        async with (
            shell.producer(address, **login) as producer,
            shell.consumer(address, topic, group=topic.name, start=0, **login) as consumer,
        ):
            arguments = (handle,) if method == "run" else (handle, producer)
            await maybe_await(getattr(consumer, method)(*arguments, dead_letters=dead))

    with pytest.raises(NotAllowedError, match="may not read schema"):
        run_on(shell_name, scenario)
    world.grant(*grants, "read subject:shared")
    run_on(shell_name, scenario)
    assert seen == [1, 1]
    assert values(world.broker, dead, **login) == [invalid]
