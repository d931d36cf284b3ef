"""Traces: spans of requests, alone and as part of a client's trace, up to a collector."""

from __future__ import annotations

import asyncio
import importlib.util
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

from streambus_broker import BrokerConfig, ConfigError, EmbeddedBroker
from streambus_broker.broker import Broker
from streambus_broker.telemetry.exporters import exporter_names, find_exporters
from streambus_broker.telemetry.traces import Traces
from streambus_client import Admin
from streambus_protocol import ApiKey, TraceContext
from tests.broker.collector import running_collector

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

CONTEXT = TraceContext(bytes(range(1, 17)), bytes(range(1, 9)), 1)


@pytest.fixture
def collected() -> Iterator[tuple[Traces, InMemorySpanExporter]]:
    exporter = InMemorySpanExporter()
    traces = Traces(7, SimpleSpanProcessor(exporter))
    yield traces, exporter
    traces.close()


def test_a_request_continues_the_trace_of_its_frame(
    collected: tuple[Traces, InMemorySpanExporter],
) -> None:
    traces, exporter = collected
    with traces.request(CONTEXT, ApiKey.FETCH), traces.handler_span(ApiKey.FETCH):
        pass
    (span,) = exporter.get_finished_spans()
    assert span.name == "streambus fetch"
    assert span.attributes["messaging.operation.type"] == "receive"
    assert span.kind is SpanKind.SERVER
    assert span.parent is not None
    assert span.parent.trace_id == int.from_bytes(CONTEXT.trace_id)
    assert span.parent.span_id == int.from_bytes(CONTEXT.span_id)
    assert span.resource.attributes["service.name"] == "streambus-broker"
    assert span.resource.attributes["service.instance.id"] == "7"


def test_a_request_that_is_not_sampled_is_not_exported(
    collected: tuple[Traces, InMemorySpanExporter],
) -> None:
    traces, exporter = collected
    with traces.request(CONTEXT._replace(flags=0), ApiKey.FETCH):
        pass
    assert exporter.get_finished_spans() == ()


def test_a_request_without_a_context_and_one_that_fails_have_spans(
    collected: tuple[Traces, InMemorySpanExporter],
) -> None:
    traces, exporter = collected

    with traces.handler_span(ApiKey.METADATA):
        pass
    with pytest.raises(ValueError, match="wrong"), traces.handler_span(9999):
        raise ValueError("wrong")
    metadata, failed = exporter.get_finished_spans()
    assert (metadata.name, metadata.parent) == ("streambus metadata", None)
    assert failed.name == "streambus api 9999"
    assert not failed.status.is_ok


def test_a_broker_exports_to_a_collector(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = BrokerConfig(
        data_dir=str(tmp_path / "data"), listen="127.0.0.1:0", http="off", tracing="otlp"
    )
    with running_collector() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint)
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
        with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
            while not collector.arrived.wait(
                timeout=0.05
            ):  # tracing begins after the data port is open
                admin.list_topics()
    assert collector.paths == {"/v1/traces"}
    assert "streambus metadata" in {span.name for span in collector.spans}


def test_tracing_without_its_packages_is_refused_before_anything_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    config = BrokerConfig(
        data_dir=str(tmp_path / "data"), listen="127.0.0.1:0", http="off", tracing="otlp"
    )

    async def start() -> None:
        async with Broker(config):
            pass

    with pytest.raises(ConfigError, match="tracing"):
        asyncio.run(start())
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("variables", "names"),
    [
        ({"TRACES_EXPORTER": "", "SDK_DISABLED": "false"}, ["otlp_proto_http"]),
        ({"TRACES_EXPORTER": "None"}, []),
        ({"SDK_DISABLED": "TRUE"}, []),
        ({"TRACES_EXPORTER": "console, otlp,otlp"}, ["console", "otlp_proto_http"]),
        (
            {"EXPORTER_OTLP_PROTOCOL": "http/json", "EXPORTER_OTLP_TRACES_PROTOCOL": "grpc"},
            ["otlp_proto_grpc"],
        ),
    ],
)
def test_variables_select_the_exporters(variables, names):
    assert exporter_names({f"OTEL_{key}": value for key, value in variables.items()}) == names


@pytest.mark.parametrize("variable", ["OTEL_TRACES_EXPORTER", "OTEL_EXPORTER_OTLP_PROTOCOL"])
def test_an_unknown_exporter_or_protocol_is_ignored_with_a_warning(variable):
    warnings = []
    (exporter,) = find_exporters({variable: "pigeon"}, warnings.append)
    assert exporter.name == "otlp_proto_http"
    assert "pigeon" in warnings[0]


GRPC_EXPORT = """
import os, sys, time
from concurrent.futures import ThreadPoolExecutor
import grpc
from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_client import Admin

received = []
methods = {"Export": grpc.unary_unary_rpc_method_handler(lambda b, _: received.append(b) or b"")}
name = "opentelemetry.proto.collector.trace.v1.TraceService"
server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler(name, methods)])
port = server.add_insecure_port("127.0.0.1:0")
os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://127.0.0.1:{port}"
server.start()
config = BrokerConfig(data_dir=sys.argv[1], listen="127.0.0.1:0", http="off", tracing="otlp")
with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
    while not received:
        admin.list_topics()
        time.sleep(0.05)
server.stop(None).wait()
print(received[0])
"""


def test_a_broker_exports_by_grpc_with_the_configured_identity(tmp_path, monkeypatch):
    """Runs in its own process, because gRPC's fork handlers would affect later tests."""
    monkeypatch.setenv("no_grpc_proxy", "127.0.0.1")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
    monkeypatch.setenv("OTEL_SERVICE_NAME", "shop-bus")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=east-1")
    command = [sys.executable, "-c", GRPC_EXPORT, tmp_path / "data"]
    exported = subprocess.check_output(command, timeout=240)
    assert b"shop-bus" in exported
    assert b"east-1" in exported
