"""Unset pydantic fields stay unset, while the value's bytes have every field."""

from zlib import crc32

import pytest
from pydantic import BaseModel, Field, RootModel, create_model

from streambus_client import (
    Admin,
    Avro,
    Consumer,
    Json,
    Nullable,
    Producer,
    QueueConsumer,
    Topic,
    read_topic,
    write_topic,
)
from streambus_client._typed.unset import UNSET_HEADER, describe_unset, restore_unset
from tests.client.both import maybe_await, run_on

pytestmark = pytest.mark.timeout(120)


class Place(BaseModel, frozen=True):
    city: str | None = None
    code: int = Field(7, alias="zipCode")


class Patch(BaseModel):
    email: str | None = None
    home: Place | None = None
    visits: list[Place] = []
    named: dict[str, Place] = {}


PLACES = [Place(), Place(), Place(city=None, zipCode=7), Place(city="Oslo")]
PATCHES = [
    Patch(),
    Patch(email=None),
    Patch(home=Place(zipCode=7), visits=PLACES, named={'"é': Place(city=None)}),
    Patch(email=None, home=None, visits=[], named={}),
]


def given(values):
    return [each and each.model_dump(exclude_unset=True) for each in values]


def read(address, topic, count):
    with Consumer(address, topic, start="earliest") as consumer:
        return [each for _, each in zip(range(count), consumer, strict=False)]


@pytest.mark.parametrize(("name", "codec"), [("blocking", Json), ("asyncio", Avro)])
def test_every_call_keeps_fields_unset(address, name, codec):
    topic, sent = Topic(f"unset-{name}", value=Nullable(codec(Patch))), [*PATCHES, None]

    async def scenario(shell):
        async with shell.admin(address) as admin, shell.producer(address) as producer:
            await maybe_await(admin.create_topic(topic, partitions=1))
            for call in (producer.send, producer.submit):
                for each in sent:
                    await maybe_await(call(topic, each))
            await maybe_await(producer.submit_many(topic, sent))

    run_on(name, scenario)
    with Producer(address) as producer, producer.transaction() as tx:
        tx.send_many(topic, sent)
        for each in sent:
            tx.send(topic, each, headers={"own": "header"})
    assert given(each.value for each in read(address, topic, 25)) == given(sent * 5)
    raw = read(address, topic.name, 4)
    assert raw[0].value == raw[3].value
    assert not raw[3].headers
    with QueueConsumer(address, topic, group=topic.name) as queue:
        assert next(queue).value.model_fields_set == set()


def test_headers_follow_their_records_across_partitions_and_batches(address):
    topic, sent = Topic("unset-keys", key=str, value=Patch), PATCHES * 50
    with Admin(address) as admin, Producer(address, batch_bytes_max=1024) as producer:
        admin.create_topic(topic, partitions=3)
        producer.submit_many(topic, sent, list(map(str, range(200))))
    records = sorted(read(address, topic, 200), key=lambda each: int(each.key))
    assert given(each.value for each in records) == given(sent)


def test_a_forwarded_header_hides_no_field(address):
    topic = Topic("unset-forwarded", value=Json(Place, registry=False))
    with Admin(address) as admin, Producer(address) as producer:
        admin.create_topic(topic, partitions=1)
        producer.send(topic, Place())
        [first] = read(address, topic, 1)
        producer.send(topic, PLACES[2], headers=first.headers)
        producer.send(topic.name, b'{"city":"Oslo","zipCode":7}', headers=first.headers)
    assert [len(each.value.model_fields_set) for each in read(address, topic, 3)] == [0, 2, 2]


def test_a_frame_with_headers_keeps_fields_unset(address):
    topic = Topic("unset-frame", value=Place)
    with Admin(address) as admin, Producer(address) as producer:
        admin.create_topic(topic, partitions=1)
        producer.submit_many(topic, PLACES)
    write_topic(address, topic, read_topic(address, topic, headers=True))
    assert given(each.value for each in read(address, topic, 8)) == given(PLACES * 2)


def test_a_field_that_an_avro_writer_lacks_is_unset():
    old = Avro(cls := create_model("Place", city=(str | None, None)))
    value = Avro(Place)._reader(old._schema)(old.encode(cls(city="Oslo")))
    assert (value.model_fields_set, value.code) == ({"city"}, 7)


def round_trip(sent):
    codec = Json(type(sent))
    value = codec.decode(payload := codec.encode(sent))
    restore_unset(value, payload, [(UNSET_HEADER, describe_unset(sent, payload))])
    return value


def test_a_header_that_0_9_0_has_stored_is_understood():
    value = Patch.model_validate(PATCHES[2].model_dump(by_alias=True))
    header = (
        rb'8cdc1683{"email":0,"home":{"city":0},"visits":[[2,{"city":0,"zipCode":0}],[1,{}],'
        rb'[1,{"zipCode":0}]],"named":{"\"\u00e9":{"zipCode":0}}}'
    )
    restore_unset(value, b"x", [("streambus.unset", header)])
    assert given([value]) == given([PATCHES[2]])


def test_a_default_model_keeps_fields_unset():
    value = round_trip(create_model("User", home=(Place, Place(city="Oslo")))())
    assert (value.model_fields_set, value.home.model_fields_set) == (set(), {"city"})


def test_items_of_a_set_keep_fields_unset():
    value = round_trip(RootModel[frozenset[Place]]({Place(city="Oslo"), Place(zipCode=1)}))
    assert {e.code: e.model_fields_set for e in value.root} == {7: {"city"}, 1: {"code"}}


@pytest.mark.parametrize("tree", [b"", b"\xff", b"[1]", b'{"visits":[[-1,0]]}', b'{"visits":[3]}'])
def test_a_malformed_header_is_ignored(tree):
    value = Patch(visits=[])
    restore_unset(value, b"x", [(UNSET_HEADER, b"%08x%b" % (crc32(b"x"), tree))])
    assert value.model_fields_set == {"visits"}
