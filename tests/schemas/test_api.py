"""The REST API's responses, error codes and media types match Confluent's registry."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient


def record(*fields: str, **more: Any) -> dict[str, Any]:
    """An Avro record of numbers; a field with a ? has a default."""
    made = [
        {"name": each.rstrip("?"), "type": "int"} | ({"default": 0} if "?" in each else {})
        for each in fields
    ]
    return {"type": "record", "name": "R", "fields": made} | more


def test_a_schema_is_registered_found_and_listed(rest: RestClient) -> None:
    schema = json.dumps(record("a"))
    number = rest.register_ok("life", schema)
    assert rest.register_ok("life", schema) == number
    second = rest.register_ok("life", record("a", "b?"))
    assert second != number
    assert rest.get(f"/schemas/ids/{number}") == {"schema": schema}
    assert rest.get(f"/schemas/ids/{number}/schema") == record("a")
    assert rest.get(f"/schemas/ids/{number}/subjects") == ["life"]
    assert rest.get(f"/schemas/ids/{number}/versions") == [{"subject": "life", "version": 1}]
    assert rest.get("/subjects/life/versions") == [1, 2]
    shown = {"subject": "life", "version": 1, "id": number, "schema": schema}
    assert rest.get("/subjects/life/versions/1") == shown
    assert rest.call("POST", "/subjects/life", {"schema": schema}).body == shown
    assert rest.get("/subjects/life/versions/latest")["id"] == second
    assert rest.get("/subjects/life/versions/1/schema") == record("a")
    assert "life" in rest.get("/subjects")
    assert rest.get("/subjects?subjectPrefix=lif&limit=1") == ["life"]
    assert rest.get("/subjects?subjectPrefix=lif&offset=1") == []
    latest = rest.get("/schemas?subjectPrefix=life&latestOnly=true")
    assert [each["version"] for each in latest] == [2]
    assert sorted(rest.get("/schemas/types")) == ["AVRO", "JSON", "PROTOBUF"]


def test_missing_resources_have_distinct_error_codes(rest: RestClient) -> None:
    rest.register_ok("there", record("a"))
    for method, path, code in (
        ("GET", "/subjects/nobody/versions", 40401),
        ("GET", "/subjects/nobody/versions/1", 40401),
        ("DELETE", "/subjects/nobody", 40401),
        ("GET", "/subjects/there/versions/9", 40402),
        ("GET", "/schemas/ids/2000000000", 40403),
        ("GET", "/schemas/ids/x", 40403),
        ("GET", "/subjects/there/versions/0", 42202),
        ("GET", "/subjects/there/versions/9999999999", 42202),
        ("GET", "/config/there", 40408),
        ("GET", "/mode/there", 40409),
        ("DELETE", "/config/there", 40408),
        ("GET", "/subjects/there/else", 404),
        ("POST", "/schemas", 404),
    ):
        told = rest.call(method, path)
        assert (told.status, told.code) == (int(str(code)[:3]), code), (path, told)
    missing = {"schema": json.dumps(record("z"))}
    assert rest.call("POST", "/subjects/there", missing).code == 40403
    assert rest.call("POST", "/subjects/nobody", missing).code == 40401


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"", 400), (b"[]", 400), (b"[" * 100_000, 400), (b"\xff", 400), ({}, 42201),
        ({"schema": 5}, 42201), ({"schema": "{}"}, 42201), ({"schema": "no"}, 42201),
        ({"schema": '"int"', "schemaType": "XML"}, 42201),
        ({"schema": '"int"', "references": 5}, 42201),
        ({"schema": '"int"', "references": [{"name": "a"}]}, 42201),
        ({"schema": '"int"', "references": [{"name": "a", "subject": "b", "version": 1}]}, 42201),
        ({"schema": '"int"', "id": "1"}, 42201),
        ({"schema": '"int"', "id": 2**40}, 42202),
        ({"schema": '"int"', "id": 7}, 42205),
        ({"schema": '"' + "a" * 1_100_000 + '"'}, 42209),
        ({"schema": '{"type":"record","name":"R","fields":[{"name":"a-b","type":"int"}]}'}, 42201),
        ({"schema": json.dumps(record("a") | {"fields": [
            {"name": "a", "type": "int", "default": "x"}]})}, 42201),
        ({"schema": '[{"type":"fixed","name":"F","size":1},"F"]'}, 42201),
    ],
    ids=range(19),
)  # fmt: skip
def test_bad_input_is_refused_with_a_reason(rest: RestClient, body: Any, code: int) -> None:
    told = rest.call("POST", "/subjects/bad/versions", body)
    assert told.code == code
    assert told.status == int(str(code)[:3])
    assert len(told.body["message"]) > 10
    assert rest.call("GET", "/subjects/bad/versions").code == 40401


def test_endless_request_is_aborted(rest: RestClient) -> None:
    request = urllib.request.Request(f"{rest.url}/subjects/x/versions", b"x" * 9_000_000)
    with pytest.raises((urllib.error.HTTPError, ConnectionError, urllib.error.URLError)) as info:
        urllib.request.urlopen(request, timeout=30)
    if isinstance(info.value, urllib.error.HTTPError):
        assert info.value.code == 413
        info.value.close()


def test_soft_delete_then_permanent_delete(rest: RestClient) -> None:
    first, second = (
        rest.register_ok("gone", record("a")),
        rest.register_ok("gone", record("a", "gone?")),
    )
    assert rest.call("DELETE", "/subjects/gone/versions/1?permanent=true").code == 40407
    assert rest.call("DELETE", "/subjects/gone/versions/1").body == 1
    assert rest.call("DELETE", "/subjects/gone/versions/1").code == 40406
    assert rest.get("/subjects/gone/versions") == [2]
    assert rest.get("/subjects/gone/versions?deleted=true") == [1, 2]
    assert rest.get("/subjects/gone/versions?deletedOnly=true") == [1]
    assert rest.call("GET", "/subjects/gone/versions/1").code == 40402
    assert rest.get("/subjects/gone/versions/1?deleted=true")["id"] == first
    assert rest.call("DELETE", "/subjects/gone?permanent=true").code == 40405
    assert rest.call("DELETE", "/subjects/gone").body == [2]
    assert rest.call("DELETE", "/subjects/gone").code == 40404
    assert "gone" not in rest.get("/subjects")
    assert rest.get("/subjects?deletedOnly=true&subjectPrefix=gone") == ["gone"]
    assert rest.get(f"/schemas/ids/{second}")["schema"]  # records with it are still read
    assert rest.call("DELETE", "/subjects/gone?permanent=true").body == [1, 2]
    assert rest.call("GET", f"/schemas/ids/{second}").code == 40403
    assert rest.register_ok("gone", record("a", "gone?")) == second  # and now they are again


def test_rules_and_modes_are_global_or_per_subject(rest: RestClient) -> None:
    assert rest.get("/config") == {"compatibilityLevel": "BACKWARD"}
    none = {"compatibility": "NONE"}
    assert rest.call("PUT", "/config/free", none).body == none
    assert rest.get("/config/free") == {"compatibilityLevel": "NONE"}
    rest.register_ok("free", '"int"')
    rest.register_ok("free", '"string"')
    assert rest.call("DELETE", "/config/free").body == {"compatibilityLevel": "NONE"}
    assert rest.get("/config/free?defaultToGlobal=true") == {"compatibilityLevel": "BACKWARD"}
    assert rest.register("free", '"int"').status == 200  # it is there
    assert rest.register("free", '"boolean"').code == 409
    assert rest.call("PUT", "/config/free", {"compatibility": "SOME"}).code == 42203
    assert rest.call("PUT", "/config/free", {}).code == 42203
    assert rest.call("PUT", "/mode/free", {"mode": "READONLY"}).body == {"mode": "READONLY"}
    assert rest.register("free", '"bytes"').code == 42205
    assert rest.register("free", '"int"').status == 200
    assert rest.call("DELETE", "/subjects/free").code == 42205
    assert rest.call("DELETE", "/mode/free").body == {"mode": "READONLY"}
    assert rest.get("/mode") == {"mode": "READWRITE"}
    assert rest.call("PUT", "/mode/free", {"mode": "SOME"}).code == 42204


def test_compatibility_is_reported_with_reasons(rest: RestClient) -> None:
    rest.register_ok("fits", record("a"))
    path, new = "/compatibility/subjects/fits/versions", {"schema": json.dumps(record("a", "b"))}
    assert rest.call("POST", f"{path}/latest", new).body == {"is_compatible": False}
    told = rest.call("POST", f"{path}/1?verbose=true", new).body
    assert not told["is_compatible"]
    assert "b" in told["messages"][0]
    good = {"schema": json.dumps(record("a", "b?"))}
    assert rest.call("POST", f"{path}?verbose=true", good).body == {
        "is_compatible": True, "messages": [],
    }  # fmt: skip
    assert rest.call("POST", f"{path}/7", good).code == 40402
    assert rest.call("POST", "/compatibility/subjects/new/versions", good).body["is_compatible"]


def test_metadata_is_kept_and_unknown_fields_are_ignored(rest: RestClient) -> None:
    more: dict[str, Any] = {"metadata": {"properties": {"owner": "me"}}, "ruleSet": {}, "x": 1}
    number = rest.register_ok("kept", record("a"), **more)
    assert rest.get(f"/schemas/ids/{number}")["metadata"] == more["metadata"]
    assert rest.register_ok("kept", record("a")) == number  # inherits the metadata
    assert (
        rest.register_ok("kept", record("a"), metadata={}) != number
    )  # another meaning for clients


def test_a_version_is_found_by_its_metadata(rest: RestClient) -> None:
    """Serializers with ``use.latest.with.metadata`` write with the schema that this call gives."""
    for major, stage in (("1", "test"), ("1", "live"), ("2", "live")):
        rest.register_ok(
            "tagged", record("a"), metadata={"properties": {"major": major, "stage": stage}}
        )
    rest.register_ok("tagged", record("a"), metadata={"properties": ["no", "object"]})
    path = "/subjects/tagged/metadata?key=major&value=1"
    assert rest.get(path)["version"] == 2
    assert rest.get(f"{path}&key=stage&value=test")["version"] == 1
    assert rest.call("GET", f"{path}&key=stage&value=gone").code == 40403
    assert rest.call("GET", f"{path}&key=stage").status == 400
    rest.call("DELETE", "/subjects/tagged/versions/2")
    assert rest.get(path)["version"] == 1
    assert rest.get(f"{path}&deleted=true")["version"] == 2


def test_subjects_allow_slashes_and_symbols(rest: RestClient) -> None:
    rest.register_ok("a%2Fb%20%25%3F", record("a"))
    assert "a/b %?" in rest.get("/subjects")
    assert rest.get("/subjects/a%2Fb%20%25%3F/versions") == [1]
    assert rest.register("%20", record("a")).code == 42208
    assert rest.register("a%01b", record("a")).code == 42208
