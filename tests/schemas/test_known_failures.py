"""Failures of other registries; each test names its source."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.controller.schemas import Reference, Schemas
from streambus_broker.errors import SchemaError
from streambus_broker.schemas.changes import delete_subject, register
from streambus_broker.schemas.contents import SubmittedSchema
from tests.broker.conftest import config_for
from tests.schemas.conftest import RestClient
from tests.schemas.test_api import record

if TYPE_CHECKING:
    from pathlib import Path


def test_ids_survive_a_restart_and_are_never_given_twice(tmp_path: Path) -> None:
    """Apicurio/apicurio-registry#4255, confluentinc/schema-registry#1975."""
    config = config_for(tmp_path, http="127.0.0.1:0")
    with EmbeddedBroker(config) as broker:
        rest = RestClient(str(broker.http_address))
        first = rest.register_ok("a", record("a"))
        last = rest.register_ok("b", record("b"))
        rest.call("DELETE", "/subjects/b")
        rest.call("DELETE", "/subjects/b?permanent=true")
    with EmbeddedBroker(config) as broker:
        rest = RestClient(str(broker.http_address))
        assert rest.get(f"/schemas/ids/{first}") == {"schema": json.dumps(record("a"))}
        assert rest.register_ok("c", record("c")) == last + 1
        assert rest.register_ok("d", record("b")) == last


def test_reregistered_schema_keeps_id(rest: RestClient) -> None:
    """confluentinc/schema-registry#2430: it collided with a newer one."""
    first = rest.register_ok("back", record("back"))
    rest.call("DELETE", "/subjects/back/versions/1")
    rest.register_ok("back", record("other"))
    rest.call("DELETE", "/subjects/back/versions/2")
    assert rest.register_ok("back", record("back")) == first
    assert rest.get("/subjects/back/versions") == [3]


def test_referenced_schema_cannot_be_deleted(rest: RestClient) -> None:
    """confluentinc/schema-registry#4277: cleaning up deleted versions broke references."""
    rest.register_ok("base", record("a", name="Base"))
    uses = [{"name": "Base", "subject": "base", "version": 1}]
    holder = {"type": "record", "name": "H", "fields": [{"name": "b", "type": "Base"}]}
    number = rest.register_ok("holder", holder, references=uses)
    assert rest.get("/subjects/base/versions/1/referencedby") == [number]
    assert rest.call("DELETE", "/subjects/base").code == 42206
    rest.call("DELETE", "/subjects/holder")
    assert rest.call("DELETE", "/subjects/base").status == 200
    assert rest.call("DELETE", "/subjects/base?permanent=true").code == 42206
    rest.call("DELETE", "/subjects/holder?permanent=true")
    assert rest.call("DELETE", "/subjects/base?permanent=true").body == [1]


def test_a_schema_written_differently_is_found(rest: RestClient) -> None:
    """provectus/kafka-ui#4375, Aiven-Open/karapace#1060: a serializer missed its own schema."""
    first = '{"type":"record","name":"a.R","fields":[{"name":"x","type":"int"}]}'
    fields = '[{"type": {"type": "int"}, "name": "x"}]'
    second = f'{{ "namespace": "a", "fields": {fields},\n "name": "R", "type": "record" }}'
    number = rest.register_ok("same", first)
    assert rest.register_ok("same", second) == number
    assert rest.register_ok("elsewhere", second) == number
    found = rest.call("POST", "/subjects/same", {"schema": second}).body
    assert found["schema"] == first  # the registered text, unchanged


def test_clients_never_receive_normalized_form(rest: RestClient) -> None:
    """confluentinc/schema-registry#4438, karapace#1319: it was no valid Protobuf."""
    text = (
        'syntax = "proto3";\n\n// An order.\nmessage Order {\n  string id = 1;\n'
        "  enum State { NEW = 0; }\n  State state = 2;\n}\n"
    )
    number = rest.register_ok("text", text, "PROTOBUF")
    assert rest.get(f"/schemas/ids/{number}")["schema"] == text
    assert rest.register_ok("text", text.replace("// An order.\n", ""), "PROTOBUF") == number


def test_transitive_rules_see_a_field_that_returned_with_another_type(rest: RestClient) -> None:
    """Checking against the latest version alone misses it."""

    def versions(subject: str) -> int:
        rest.register_ok(subject, record("a", "b?"))
        rest.register_ok(subject, record("a"))
        fields = [{"name": "a", "type": "int"}, {"name": "b", "type": "string", "default": ""}]
        return rest.register(subject, record() | {"fields": fields}).status

    assert versions("blind") == 200
    rest.call("PUT", "/config/seeing", {"compatibility": "BACKWARD_TRANSITIVE"})
    assert versions("seeing") == 409


@pytest.mark.parametrize(
    "heavy",
    [{"more": "x" * 2**20}, {"references": (Reference("x" * 2**20, "other", 1),)}],
    ids=["metadata", "references"],
)
def test_all_schema_parts_count_toward_limit(heavy: dict[str, Any]) -> None:
    """Otherwise the writer of one topic could fill the memory of every broker."""
    schemas, sent = Schemas(), SubmittedSchema("AVRO", '"int"', **heavy)
    for number in range(255):
        schemas.adopt(register(schemas, "s", sent, b"%d" % number, sent.text)[0])
    with pytest.raises(SchemaError, match="the registry is limited to"):
        register(schemas, "s", sent, b"last", sent.text)
    for permanent in (False, True):
        schemas.adopt(delete_subject(schemas, "s", permanent=permanent)[0])
    assert schemas.size_bytes == 0


def test_equal_schemas_keep_their_own_references(rest: RestClient) -> None:
    """A deserializer fetches the references, and may not read another team's subjects."""
    ids = {}
    for team in ("red", "blue"):
        rest.register_ok(f"{team}-common", {"type": "fixed", "name": "Hash", "size": 4})
        uses = [{"name": "Hash", "subject": f"{team}-common", "version": 1}]
        ids[team] = rest.register_ok(f"{team}-value", ["null", "Hash"], references=uses)
        assert rest.get(f"/schemas/ids/{ids[team]}")["references"] == uses
        assert rest.register_ok(f"{team}-key", ["null", "Hash"], references=uses) == ids[team]
        assert rest.call("DELETE", f"/subjects/{team}-common").code == 42206
    for subject in ("blue-value", "blue-key"):
        for query in ("", "?permanent=true"):
            assert rest.call("DELETE", f"/subjects/{subject}{query}").status == 200
    assert rest.register_ok("blue-value", ["null", "Hash"], references=uses) == ids["blue"]


def test_an_avro_type_may_leave_the_enclosing_namespace(rest: RestClient) -> None:
    def order(*more: dict[str, str], **inner: str) -> dict[str, object]:
        state = {"name": "a", "type": {"type": "enum", "name": "State", "symbols": ["A"], **inner}}
        return {"type": "record", "name": "shop.Order", "fields": [state, *more]}

    assert rest.register_ok("inside", order()) != rest.register_ok("outside", order(namespace=""))
    assert rest.register_ok("named-again", order({"name": "b", "type": "State"}, namespace=""))
