"""Only a failure that its record causes counts as an attempt, in every kind of worker."""

from dataclasses import make_dataclass
from importlib import import_module
from itertools import cycle, product

import pytest
from pydantic import SecretStr, create_model

from streambus_client import (
    Admin,
    Avro,
    Codec,
    GiveUp,
    Json,
    Producer,
    Retry,
    Topic,
)
from streambus_client._group.causes import Cause, cause_of
from streambus_client.errors import (
    BrokerError,
    BrokerUnreachableError,
    DecodeError,
    EncodeError,
    IncompatibleSchemaError,
    TopicNotFoundError,
    error_for,
)
from streambus_protocol import ErrorCode
from tests.client.group.service import KINDS, Service
from tests.support.slices import full_only, sliced

SHELLS = ("blocking", "asyncio")
Old = make_dataclass("Invoice", [("cents", int)])
New = make_dataclass("Invoice", [("cents", int), ("currency", str)])
Retyped = make_dataclass("Invoice", [("cents", str)])
Login = create_model("Login", password=(SecretStr, ...))


@pytest.fixture(
    params=sliced(ci=list(zip(KINDS, cycle(SHELLS))), full=list(product(KINDS, SHELLS))),
    ids="-".join,
)
def service(request, shared_broker, new_topic):
    return Service(shared_broker, new_topic, *request.param)


class NeedsLibrary(Codec):
    def encode(self, value):
        return import_module("not_installed").dumps(value)

    def decode(self, data):
        return import_module("not_installed").loads(data)


def run_without(service, error, **options):
    """Run a worker that lacks something: a group raises, and a queue's run continues."""
    if "queue" in service.kind:
        service.run(stop_on_error=True, **options)
    else:
        with pytest.raises(error):
            service.run(**options)


def test_a_wrong_output_stops_the_worker_and_keeps_the_record(service):
    service.send(service.source, b"valid")
    service.send(Topic(service.target, value=Old), Old(5))
    with pytest.raises(IncompatibleSchemaError):
        service.run(lambda sender: sender.send(Topic(service.target, value=New), New(5, "EUR")))
    run_without(service, TopicNotFoundError, step=lambda sender: sender.send("missing", b""))
    assert service.run() == [1]
    assert service.broker.records(service.dead) == []


def test_an_output_without_an_accepted_schema_stops_the_worker(service, new_topic):
    target = new_topic(schema_validation="known")
    service.send(service.source, b"valid")
    with pytest.raises(BrokerError, match="names a schema"):
        service.run(lambda sender: sender.send(target, b"plain"))
    assert service.run() == [1]
    assert service.broker.records(service.dead) == []


def test_an_output_class_that_cannot_be_encoded_stops_the_worker(service):
    target = Topic(service.target, value=Login)
    service.send(service.source, b"valid")
    for output in (Old(5), Login(password="tea")):
        with pytest.raises(EncodeError):
            service.run(lambda sender, output=output: sender.send(target, output))
    assert service.run() == [1]
    assert service.broker.records(service.dead) == []


@pytest.mark.parametrize("codec", [Json, Avro])
def test_an_invalid_output_value_is_caused_by_its_record(shared_broker, new_topic, codec):
    target = Topic(new_topic(), key=str, value=codec(Old))
    with Producer(shared_broker.address) as producer:
        for key, value in [("a", Old("five")), ("a", Old(None)), ("a", None), (5, Old(5))]:
            with pytest.raises(EncodeError) as caught:
                producer.send(target, value, key=key)
            assert cause_of(caught.value, None) is Cause.RECORD


@pytest.mark.parametrize(
    ("codec", "other"), [(Json, Avro), pytest.param(Avro, Json, marks=full_only)]
)
def test_a_wrong_input_type_keeps_the_record(service, codec, other):
    service.send(Topic(service.source, value=codec(Old)), Old(5))
    for wrong in (codec(New), codec(Retyped), other(Old), NeedsLibrary()):
        run_without(service, DecodeError, value=wrong)
    assert service.run(value=codec(Old)) == [1]
    assert service.broker.records(service.dead) == []


def test_invalid_and_foreign_records_become_dead_letters(service):
    with Admin(service.broker.address) as admin:
        schema = {"schemaType": "JSON", "schema": '{"required": ["cents"]}'}
        found = admin.schema_registry("POST", f"/subjects/{service.source}-value/versions", schema)
    frame = b"\0" + found["id"].to_bytes(4)
    service.send(Topic(service.target, value=Retyped), Retyped("five"))
    [foreign] = service.broker.records(service.target)
    invalid = [
        b"junk",
        b"\0\xff\xff\xff\xff{}",
        b"\0\0\0\0\0",
        frame + b"{}",
        frame + b"{",
        foreign.value,
    ]
    for each in (*invalid, frame + b'{"cents": 5}'):
        service.send(service.source, each)
    assert service.run(value=Old) == [1]
    letters = service.broker.records(service.dead, count=len(invalid))
    assert sorted(each.value for each in letters) == sorted(invalid)


def test_an_outage_is_retried_without_an_attempt(service):
    failures = [BrokerUnreachableError({})]

    def step(sender):
        if failures:
            raise failures.pop()

    service.send(service.source, b"valid")
    assert service.run(step) == [1, 1]
    assert service.broker.records(service.dead) == []


def test_causes_are_found_in_wrapped_errors_unless_the_program_decides():
    denied, wrapped, given_up = error_for(ErrorCode.NOT_ALLOWED), RuntimeError(), GiveUp()
    wrapped.__cause__ = given_up.__cause__ = denied
    assert cause_of(ExceptionGroup("", [KeyError(), wrapped]), Retry()) is Cause.DEPLOYMENT
    assert cause_of(denied, Retry(on=type(denied))) is Cause.OUTAGE
    assert cause_of(given_up, None) is Cause.RECORD
    assert cause_of(error_for(ErrorCode.MESSAGE_TOO_LARGE), None) is Cause.RECORD
