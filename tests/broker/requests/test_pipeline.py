"""Every API passes through every pipeline stage, and a denying rule applies immediately."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.errors import RefusedError
from streambus_broker.requests.authorizer import Callers
from streambus_broker.telemetry.traces import Traces
from streambus_protocol import APIS, ApiKey, ErrorCode
from streambus_protocol._wire.shape import (
    IntShape,
    ListShape,
    MapShape,
    MessageShape,
    ScalarShape,
    Shape,
    message_shape,
)
from tests.broker.raw import RawClient
from tests.protocol.strategies import messages
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.broker import Broker
    from streambus_broker.network.calls import Meter
    from streambus_broker.network.connection import Connection
    from streambus_broker.requests.authorizer import Operation, Resource

STAGES = ("authenticate", "authorise", "meter")
BROKERS_ONLY = {key for key in ApiKey if key >= 100}


class Stage:
    """Rules that reject requests at one stage, and record the callers seen there."""

    def __init__(self, refuses_at: str) -> None:
        self.refuses_at = refuses_at
        self.seen: list[Any] = []

    def _pass(self, stage: str, seen: Any) -> None:
        if stage == self.refuses_at:
            self.seen.append(seen)
            raise RefusedError(ErrorCode.INVALID_REQUEST, f"refused to {stage}")

    def authenticate(self, connection: Connection, callers: Callers) -> None:
        self._pass("authenticate", callers)

    def authorise(self, connection: Connection, operation: Operation, resource: Resource) -> None:
        self._pass("authorise", (operation, resource))

    def is_visible(self, connection: Connection, resource: Resource, *_: Operation) -> bool:
        return True

    def meter(self, connection: Connection, api: ApiKey) -> Meter | None:
        self._pass("meter", connection)
        return None


@pytest.fixture(scope="module")
def served() -> Iterator[tuple[Broker, RawClient]]:
    with EmbeddedBroker() as embedded, RawClient(embedded.address) as client:
        assert embedded.broker is not None
        yield embedded.broker, client


@pytest.mark.parametrize("api", list(APIS.values()), ids=lambda api: api.key.name)
@settings(max_examples=4)
@given(data=st.data())
def test_each_api_is_refused_at_each_stage(
    served: tuple[Broker, RawClient], api: Any, data: st.DataObject
) -> None:
    broker, client = served
    request = data.draw(messages(api.request))
    for stage in STAGES:
        rules = Stage(stage)
        broker.pipeline.set_authorizer(rules)
        broker.pipeline.set_meters(rules)
        try:
            if stage == "authorise" and not _names_something(broker, api.key, request):
                continue
            answer = client.call(request, api.version_max)
        finally:
            broker.pipeline.set_authorizer(None)
            broker.pipeline.set_meters(None)
        assert (answer.error, answer.detail) == (
            ErrorCode.INVALID_REQUEST,
            f"refused to {stage}",
        )
        if stage == "authenticate":
            assert (rules.seen == [Callers.BROKER]) == (api.key in BROKERS_ONLY)


@pytest.fixture(scope="module")
def traced() -> Iterator[tuple[EmbeddedBroker, InMemorySpanExporter]]:
    spans = InMemorySpanExporter()
    with EmbeddedBroker() as embedded:
        assert embedded.broker is not None
        embedded.broker.node.server.tracer = Traces(1, SimpleSpanProcessor(spans))
        embedded.broker.pipeline.enable_tracing()
        yield embedded, spans


@pytest.mark.parametrize("api", list(APIS.values()), ids=lambda api: api.key.name)
def test_each_api_is_traced_and_counted(
    traced: tuple[EmbeddedBroker, InMemorySpanExporter], api: Any
) -> None:
    embedded, spans = traced
    assert embedded.broker is not None
    name = api.key.name.lower()
    counted = embedded.broker.api_stats[name]
    with RawClient(embedded.address) as client:
        before = counted.requests
        spans.clear()
        client.send(_emptiest(message_shape(api.request)), api.version_max)
        wait_until(lambda: counted.requests == before + 1, "the request is counted")
    assert [span.name for span in spans.get_finished_spans()] == [f"streambus {name}"]


def _emptiest(shape: Shape) -> Any:
    """The value of a shape that asks for the least."""
    match shape:
        case MessageShape():
            return shape.type(*(_emptiest(field.shape) for field in shape.fields))
        case ScalarShape():
            return shape.type()
    return {IntShape: 0, ListShape: (), MapShape: {}}.get(type(shape))


def _names_something(broker: Broker, key: ApiKey, request: Any) -> bool:
    """Whether a request names anything that a right could be for."""
    row = next(row for row in broker.pipeline.rows if row.api == key)
    return any(True for _ in row.resources(request))


def test_rule_change_applies_to_fast_paths_immediately(
    served: tuple[Broker, RawClient],
) -> None:
    broker, client = served
    client.create_topic("lanes")
    for _ in range(3):
        assert client.produce("lanes", b"v").error == 0
        assert client.fetch("lanes", 0).error == 0
    broker.pipeline.set_authorizer(Stage("authorise"))
    try:
        with pytest.raises(AttributeError, match="partitions"):  # the request as a whole is refused
            client.produce("lanes", b"v")
        with pytest.raises(AttributeError, match="partitions"):
            client.fetch("lanes", 0)
    finally:
        broker.pipeline.set_authorizer(None)
    assert client.produce("lanes", b"v").base_offset == 3
