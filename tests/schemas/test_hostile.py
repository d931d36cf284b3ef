"""Malicious schemas return an error to the sender and affect no other client."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from base64 import b64encode
from typing import TYPE_CHECKING

import pytest

from streambus_broker.errors import SchemaError
from streambus_broker.schemas.contents import REFERENCES_MAX
from streambus_broker.schemas.worker import pack
from streambus_broker.schemas.worker_client import WorkerClient
from streambus_broker.schemas.worker_process import WorkerProcess
from tests.schemas.test_api import record

if TYPE_CHECKING:
    from streambus_broker import EmbeddedBroker
    from tests.schemas.conftest import RestClient

DEEP = 20_000


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("AVRO", '{"type":"array","items":' * DEEP + '"int"' + "}" * DEEP),
        ("JSON", '{"not":' * DEEP + "{}" + "}" * DEEP),
        ("PROTOBUF", 'syntax = "proto3";' + "message A{" * DEEP + "}" * DEEP),
        ("PROTOBUF", 'syntax = "proto3"; import "/etc/hostname"; message A {}'),
        ("PROTOBUF", 'syntax = "proto3"; import "../../etc/hostname"; message A {}'),
        ("JSON", '{"$ref": "file:///etc/hostname"}'),
        ("JSON", '{"$ref": "http://127.0.0.1:1/"}'),
    ],
    ids=range(7),
)
def test_hostile_schemas_are_refused(rest: RestClient, kind: str, text: str) -> None:
    assert rest.register("hostile", text, kind).code == 42201
    assert rest.register(f"fine-{kind}", record("a")).status == 200


def test_an_error_names_the_imported_file_among_many() -> None:
    others = [(f"a/{each}.proto", 'syntax = "proto3";') for each in range(REFERENCES_MAX - 1)]
    others.append(("a/bad.proto", 'syntax = "proto3"; message {'))
    text = 'syntax = "proto3";' + "".join(f'import "{name}";' for name, _ in others)

    async def read() -> None:
        with contextlib.closing(WorkerClient()) as judge:
            await judge.run_task(["PROTOBUF"], "read", "PROTOBUF", (text, others))

    with pytest.raises(SchemaError, match=r"Invalid schema: a/bad\.proto:1:\d+: Expected message"):
        asyncio.run(read())


@pytest.mark.skipif(not os.access("/dev/shm", os.W_OK), reason="no shared memory on this system")
def test_protobuf_needs_no_disk_where_python_lacks_memfd() -> None:
    """As with conda's Python, in a container whose root file system is read-only."""
    code = """if True:
        import os, tempfile
        vars(os).pop("memfd_create", None)
        tempfile.tempdir = os.devnull
        from streambus_broker.schemas.formats.protoc import compile_schema
        imports = {"a.proto": 'syntax = "proto3"; message Imported {}'}
        assert b"Imported" in compile_schema('syntax = "proto3"; import "a.proto";', imports)
    """
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def test_a_worker_that_dies_is_replaced(broker: EmbeddedBroker, rest: RestClient) -> None:
    rest.register_ok("before", record("before"))
    assert broker.broker is not None
    worker = broker.broker.schemas._worker_client._worker
    assert worker is not None
    os.kill(worker.process.pid, signal.SIGKILL)
    rest.register_ok("after", record("after"))


def test_worker_that_does_not_respond_is_killed() -> None:
    async def stop_and_ask() -> None:
        with contextlib.closing(await WorkerProcess.start()) as worker:
            assert await worker.exchange(["load", "AVRO"], 60) == (0, None)
            worker.process.send_signal(signal.SIGSTOP)
            assert await worker.exchange(["load", "AVRO"], 0.1) is None
            assert worker.process.returncode == -signal.SIGKILL

    asyncio.run(stop_and_ask())


def test_worker_that_died_unnoticed_is_not_mistaken_for_missing_library() -> None:
    async def kill_and_ask() -> None:
        with contextlib.closing(WorkerClient()) as judge:
            await judge.run_task(["AVRO"], "read", "AVRO", ('"int"', ()))
            assert judge._worker is not None
            judge._worker.process.kill()
            assert (await judge.run_task(["JSON"], "read", "JSON", ("{}", ())))[1] == "{}"

    asyncio.run(kill_and_ask())


def test_a_worker_that_is_starting_ends_with_the_broker() -> None:
    async def close_early() -> None:
        judge = WorkerClient()
        asking = asyncio.create_task(judge.run_task(["AVRO"], "read", "AVRO", ('"int"', ())))
        await asyncio.sleep(0)
        judge.close()
        with pytest.raises(SchemaError, match="shutting down"):
            await asking
        assert judge._worker is not None
        assert judge._worker.process.returncode is not None

    asyncio.run(close_early())


def test_cancelled_request_leaves_no_stale_response() -> None:
    async def cancel_and_ask() -> None:
        with contextlib.closing(WorkerClient()) as judge:
            await judge.run_task(["AVRO"], "read", "AVRO", ('"int"', ()))
            first = asyncio.create_task(judge.run_task(["AVRO"], "read", "AVRO", ('"long"', ())))
            await asyncio.sleep(0)
            assert first.cancel()
            assert (await judge.run_task(["AVRO"], "read", "AVRO", ('"bytes"', ())))[1] == '"bytes"'

    asyncio.run(cancel_and_ask())


def test_lone_surrogate_is_rejected_and_breaks_no_listing(rest: RestClient) -> None:
    good = {"schema": json.dumps(record("half"))}
    for more in (
        {"schema": "\ud800"},
        {"metadata": {"properties": {"a": "\ud800"}}},
        {"references": [{"name": "x", "subject": "\udfff", "version": 1}]},
    ):
        told = rest.call("POST", "/subjects/half/versions", good | more)
        assert told.code == 400
        assert "a lone surrogate" in told.body["message"]
    whole = {"metadata": {"properties": {"a": "\N{GRINNING FACE}"}}}
    assert rest.call("POST", "/subjects/half/versions", good | whole).status == 200
    assert "half" in {each["subject"] for each in rest.get("/schemas")}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_unescaped_lone_surrogate_is_rejected(rest: RestClient, encoding: str) -> None:
    text = '{"schema": "\\"int\\"", "metadata": {"properties": {"a": "%s"}}}'
    body = (text % "\ud800").encode(encoding, "surrogatepass")
    assert rest.call("POST", "/subjects/raw/versions", body).code == 400
    marked = (text % "\N{GRINNING FACE}").encode("utf-8-sig")
    assert rest.call("POST", "/subjects/raw/versions", marked).status == 200


@pytest.mark.parametrize("number", [b"NaN", b"-Infinity", b"1e999"])
def test_a_number_that_json_cannot_hold_is_refused(rest: RestClient, number: bytes) -> None:
    body = b'{"schema": "\\"int\\"", "metadata": {"a": %s}}' % number
    assert (
        "not a finite number" in rest.call("POST", "/subjects/odd/versions", body).body["message"]
    )


def test_an_unknown_method_is_refused(rest: RestClient) -> None:
    assert rest.call("PATCH", "/subjects/odd").status == 405


def test_lone_surrogate_in_record_leaves_others_readable(rest: RestClient) -> None:
    head = b"\0" + rest.register_ok("halves", "{}", "JSON").to_bytes(4, "big")
    values = (b'{"a": 1}', b'{"a": "\\ud800"}')
    records = [b64encode(head + each).decode() for each in values]
    told = rest.call("POST", "/decode", {"records": records})
    assert [(each["text"], each["problem"]) for each in told.body] == [
        (each.decode(), "") for each in values
    ]


@pytest.mark.parametrize(
    "name", ["x" * 1_001, "%20", "%E2%80%AEx"], ids=["long", "space", "hidden"]
)
def test_rules_require_valid_subject_name(rest: RestClient, name: str) -> None:
    assert rest.call("PUT", f"/config/{name}", {"compatibility": "FULL"}).code == 42208
    assert rest.call("PUT", f"/mode/{name}", {"mode": "READONLY"}).code == 42208


def test_orphaned_worker_exits() -> None:
    code = "from streambus_broker.schemas import worker; worker._load('JSON'); worker.main(0.5)"
    endless = [1, b"[" + b"1," * 1_000_000 + b"1]"]  # decoded again for each record: for minutes
    schemas = {1: ("JSON", ("{}", ()))}
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    ) as worker:
        assert worker.stdin is not None
        worker.stdin.write(pack(["decode", schemas, [endless] * 200]))
        worker.stdin.flush()
        try:
            assert worker.wait(60) == -signal.SIGALRM
        finally:
            worker.kill()


def test_stalled_readers_use_no_memory(rest: RestClient) -> None:
    def held_bytes() -> float:
        with urllib.request.urlopen(f"{rest.url}/metrics", timeout=60) as answer:
            found = re.search(rb"^process_resident_memory_bytes (\S+)", answer.read(), re.M)
        assert found is not None
        return float(found[1])

    for number in range(16):
        rest.register_ok(f"long-{number}", {**record(f"long{number}"), "doc": "x" * 1_000_000})
    assert sum(each["subject"].startswith("long-") for each in rest.get("/schemas")) == 16
    before = held_bytes()
    host, _, port = rest.url.removeprefix("http://").rpartition(":")
    with contextlib.ExitStack() as stack:
        for _ in range(40):
            client = stack.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect((host, int(port)))
            client.sendall(b"GET /schemas HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert client.recv(12) == b"HTTP/1.1 200"
        assert held_bytes() - before < 400_000_000  # 640 MB of responses
