"""``hatch run bench schemas``: the latency of schema registry calls."""

from __future__ import annotations

import argparse
import contextlib
import json
import tempfile
import time
from http.client import HTTPConnection
from typing import Any

from bench.broker.rows import BrokerProcess
from bench.report import Report, Row, Sample, at_most
from streambus_broker.demo.cluster import local_addresses

_TARGET_MS = 2
_PATIENCE_S = 60.0
_TURN_CALLS = 50
_KINDS = {  # a schema, one of its fields, and the field separator
    "AVRO": ('{"type":"record","name":"R%d","fields":[%s]}', '{"name":"f#","type":"string"}', ","),
    "JSON": ('{"title":"R%d","type":"object","properties":{%s}}', '"f#":{"type":"string"}', ","),
    "PROTOBUF": ('syntax = "proto3"; message R%d { %s }', "string f# = #;", " "),
}


def schema(kind: str, number: int, fields: int) -> dict[str, str]:
    """The request body for a schema with this many fields; each number gives a distinct schema."""
    whole, field, between = _KINDS[kind]
    listed = between.join(field.replace("#", str(each + 1)) for each in range(fields))
    return {"schema": whole % (number, listed), "schemaType": kind}


class RegistryClient:
    """Sends requests over one connection, as serializers do."""

    def __init__(self, address: str) -> None:
        self._connection = HTTPConnection(address, timeout=120)

    def wait(self) -> None:
        """Wait until the port is open."""
        ends_s = time.monotonic() + _PATIENCE_S
        while time.monotonic() < ends_s:
            try:
                self.time_ms("GET", "/subjects")
            except OSError:
                self._connection.close()
                time.sleep(0.1)
            else:
                return

    def time_ms(self, method: str, path: str, body: Any = None) -> float:
        """Make a call; return the elapsed time."""
        began_s = time.perf_counter()
        self._connection.request(method, path, None if body is None else json.dumps(body))
        answer = self._connection.getresponse()
        text = answer.read()
        took_ms = (time.perf_counter() - began_s) * 1000
        if answer.status != 200:
            raise RuntimeError(f"{method} {path}: {text[:300]!r}")
        return took_ms


def _row(what: str, times_ms: list[float], bare_ms: list[float] | None = None) -> Row:
    sample, bare = Sample(tuple(times_ms)), Sample(tuple(bare_ms)) if bare_ms else None
    return Row(
        f"{what} (p50)",
        sample.median,
        "ms",
        "parse and sync" if bare else "",
        bare.median if bare else None,
        at_most(_TARGET_MS),
        sample=sample,
        baseline_sample=bare,
    )


def _kind_rows(
    client: RegistryClient, bare: RegistryClient, kind: str, count: int, fields: int
) -> list[Row]:
    """Measure the calls for one format; new schemas go to the broker and the baseline in turns."""
    first, *asked = [
        (f"/subjects/{kind}{each}", schema(kind, each, fields)) for each in range(count + 1)
    ]

    def register(to: RegistryClient, some: list[tuple[str, dict[str, str]]]) -> list[float]:
        return [to.time_ms("POST", f"{path}/versions", body) for path, body in some]

    register(client, [first])  # loads the libraries
    register(bare, [first])
    new, floor = [], []
    for start in range(0, count, _TURN_CALLS):
        new += register(client, asked[start : start + _TURN_CALLS])
        floor += register(bare, asked[start : start + _TURN_CALLS])
    known = [client.time_ms("POST", path, body) for path, body in asked]
    return [
        _row(f"register a new schema, {kind.lower()}", new, floor),
        _row(f"re-register a schema, {kind.lower()}", register(client, asked)),
        _row(f"look up a schema, {kind.lower()}", known),
    ]


def calls(count: int, fields: int) -> list[Row]:
    """Measure the registry calls of serializers and deserializers."""
    [http] = local_addresses(1)
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="streambus-bench-"))
        stack.callback(BrokerProcess(f"{folder}/broker", "--http", http).stop)
        baseline = BrokerProcess(folder, module="bench.programs.bare_registry", data=False)
        stack.callback(baseline.stop)
        client, bare = RegistryClient(http), RegistryClient(baseline.address)
        client.wait()
        rows = [row for kind in _KINDS for row in _kind_rows(client, bare, kind, count, fields)]
        by_id = [client.time_ms("GET", "/schemas/ids/1") for _ in range(count)]
    return [*rows, _row("read by id", by_id)]


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench schemas", description=__doc__)
    parser.add_argument("--count", type=int, default=300, help="schemas of each kind")
    parser.add_argument("--fields", type=int, default=1, help="fields of each schema")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    shown = {"count": options.count, "fields": options.fields}
    report = Report("schemas", title="Schemas", options=shown)
    report.add(*calls(options.count, options.fields))
    return report.finish(save=options.record, strict=options.strict)
