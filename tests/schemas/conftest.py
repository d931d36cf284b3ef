"""A broker with a registry, and a client that speaks plain HTTP."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

pytest.importorskip("avro", reason="the extra streambus-broker[schemas] is not installed")
pytest.importorskip("grpc_tools", reason="the extra streambus-broker[schemas] is not installed")
pytest.importorskip("jsonschema_rs", reason="the extra streambus-broker[schemas] is not installed")

from streambus_broker import EmbeddedBroker
from tests.broker.conftest import config_for

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class RestResponse(NamedTuple):
    """A response from the registry."""

    status: int
    body: Any

    @property
    def code(self) -> int:
        return int(self.body["error_code"])


class RestClient:
    """Calls the REST API as any program does."""

    def __init__(self, address: str) -> None:
        self.url = f"http://{address}"

    def call(self, method: str, path: str, body: Any = None) -> RestResponse:
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}{path}", data, method=method)
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:
                assert answer.headers["Content-Type"] == "application/vnd.schemaregistry.v1+json"
                return RestResponse(answer.status, json.loads(answer.read()))
        except urllib.error.HTTPError as error:
            with error:
                return RestResponse(error.code, json.loads(error.read()))

    def get(self, path: str) -> Any:
        """Get a resource; an error response fails the test."""
        status, body = self.call("GET", path)
        assert status == 200, body
        return body

    def register(self, subject: str, schema: Any, kind: str = "AVRO", **more: Any) -> RestResponse:
        text = schema if isinstance(schema, str) else json.dumps(schema)
        body = {"schema": text, "schemaType": kind, **more}
        return self.call("POST", f"/subjects/{subject}/versions", body)

    def register_ok(self, subject: str, schema: Any, kind: str = "AVRO", **more: Any) -> int:
        """The id of a schema that is taken."""
        told = self.register(subject, schema, kind, **more)
        assert told.status == 200, told
        return int(told.body["id"])


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedBroker]:
    """One broker for a module; tests use subjects of their own."""
    path: Path = tmp_path_factory.mktemp("schemas")
    with EmbeddedBroker(config_for(path, http="127.0.0.1:0")) as serving:
        yield serving


@pytest.fixture
def rest(broker: EmbeddedBroker) -> RestClient:
    assert broker.http_address is not None
    return RestClient(broker.http_address)
