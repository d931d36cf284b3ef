"""The values of common frameworks are accepted, or refused with a remedy that works."""

import dataclasses
import datetime as dt
import enum
from typing import Literal

import numpy as np
import pandas as pd
import pydantic
import pytest
from pydantic import AliasChoices, BaseModel, Field

from streambus_client import Admin, Avro, Json, Producer, Topic
from streambus_client._typed.encoder import Encoder
from streambus_client.errors import EncodeError, InvalidArgumentError
from tests.client.typed.test_round_trip import each_codec, each_library, holder, round_trip


class Safe(str):
    __slots__ = ()

    def __str__(self):
        return self  # as in Django


class Count(int):
    pass


def send(kind, value):
    return Encoder(Topic("t", value=kind(type(value)))).value.encode(value)


@each_codec
@each_library
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (str, Safe("<p>")),
        (str | None, np.str_("a")),
        (float, np.float64(0.1)),
        (int, Count(3)),
        (bytes, np.bytes_(b"a")),
        (dict[str, list[float]], {Safe("a"): [np.float64(2)]}),
        (dt.datetime, pd.Timestamp("2026-01-02T03:04:05Z")),
    ],
)
def test_subclass_is_accepted(kind, library, annotation, value):
    assert round_trip(kind, holder(library, annotation, value)).held == value


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(float, np.float64("inf")), (dt.datetime, pd.Timestamp(1, tz="UTC")), (int, Safe("1"))],
)
def test_subclass_that_would_change_is_refused(annotation, value):
    with pytest.raises(EncodeError, match="held"):
        send(Json, dataclasses.make_dataclass("Holder", [("held", annotation)])(value))


@each_codec
def test_remedy_for_a_serialization_alias(kind):
    class Before(BaseModel):
        user_id: int = Field(serialization_alias="id")

    class After(BaseModel):
        user_id: int = Field(
            serialization_alias="id", validation_alias=AliasChoices("user_id", "id")
        )

    with pytest.raises(EncodeError, match=r"validation_alias=AliasChoices\('user_id', 'id'\)"):
        send(kind, Before(user_id=1))
    assert round_trip(kind, After(user_id=1)).user_id == 1


@pytest.mark.parametrize("kind", [Json, Avro])
def test_remedy_for_a_union_of_dataclasses(kind):
    def jobs(decorator):
        @decorator
        class Mail:
            kind: Literal["mail"] = "mail"

        @decorator
        class Pdf:
            kind: Literal["pdf"] = "pdf"

        return kind(Mail | Pdf), Pdf()

    with pytest.raises(InvalidArgumentError, match=r"pydantic\.dataclasses\.dataclass"):
        jobs(dataclasses.dataclass)
    codec, job = jobs(pydantic.dataclasses.dataclass)
    assert codec.decode(codec.encode(job)) == job


@pytest.mark.parametrize("name", [Safe("jobs"), enum.Enum("Name", {"JOBS": "jobs"}, type=str).JOBS])
def test_subclass_names_a_topic_or_header(streambus_broker, name):
    with Admin(streambus_broker.address) as admin, Producer(streambus_broker.address) as producer:
        admin.create_topic(name, partitions=1)
        producer.send(name, b"a", headers={name: name})
        producer.send(Topic(name, value=str), "a")
        producer.submit(name, b"a")
        producer.submit_many(name, [b"a"])
        with producer.transaction() as transaction:
            transaction.send(name, b"a")
            transaction.send_many(name, [b"a"])
    records = streambus_broker.records(name, count=6)
    assert [(each.topic, each.value) for each in records] == [("jobs", b"a")] * 6
    assert records[0].headers == (("jobs", b"jobs"),)


def test_class_that_was_defined_again_is_explained():
    old, new = (dataclasses.make_dataclass("Job", [("number", int)]) for _ in range(2))
    with pytest.raises(EncodeError, match="another class of that name"):
        Encoder(Topic("t", value=Json(old))).value.encode(new(1))
