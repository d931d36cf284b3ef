"""``hatch run bench schemas``: how long the registry lets a serializer wait."""

from __future__ import annotations

import argparse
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
_KINDS = {  # a schema, one of its fields, and what parts them
    "AVRO": ('{"type":"record","name":"R%d","fields":[%s]}', '{"name":"f#","type":"string"}', ","),
    "JSON": ('{"title":"R%d","type":"object","properties":{%s}}', '"f#":{"type":"string"}', ","),
    "PROTOBUF": ('syntax = "proto3"; message R%d { %s }', "string f# = #;", " "),
}


def schema(kind: str, number: int, fields: int) -> dict[str, str]:
    """The request's body for a schema with so many fields; each number gives another one."""
    whole, field, between = _KINDS[kind]
    listed = between.join(field.replace("#", str(each + 1)) for each in range(fields))
    return {"schema": whole % (number, listed), "schemaType": kind}


class Serializer:
    """Asks over one connection, as serializers do."""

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
        """Make a call; give how long it took."""
        began_s = time.perf_counter()
        self._connection.request(method, path, None if body is None else json.dumps(body))
        answer = self._connection.getresponse()
        text = answer.read()
        took_ms = (time.perf_counter() - began_s) * 1000
        if answer.status != 200:
            raise RuntimeError(f"{method} {path}: {text[:300]!r}")
        return took_ms


def calls(count: int, fields: int) -> list[Row]:
    """Measure what serializers and deserializers ask for."""
    rows = []
    [http] = local_addresses(1)
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
        broker = BrokerProcess(folder, "--http", http)
        try:
            client = Serializer(http)
            client.wait()
            for kind in _KINDS:
                bodies = [schema(kind, each, fields) for each in range(count + 1)]
                paths = [f"/subjects/{kind}{each}" for each in range(count + 1)]
                asked = list(zip(paths, bodies, strict=True))
                client.time_ms("POST", f"{paths[0]}/versions", bodies[0])  # loads the libraries
                new = [client.time_ms("POST", f"{path}/versions", body) for path, body in asked[1:]]
                known = [client.time_ms("POST", path, body) for path, body in asked[1:]]
                again = [client.time_ms("POST", f"{path}/versions", body) for path, body in asked]
                for what, times in (
                    ("register a new schema", new),
                    ("register it again", again),
                    ("look one up", known),
                ):
                    sample = Sample(tuple(times))
                    what = f"{what}, {kind.lower()} (p50)"
                    rows.append(
                        Row(what, sample.median, "ms", target=at_most(_TARGET_MS), sample=sample)
                    )
            by_id = Sample(tuple(client.time_ms("GET", "/schemas/ids/1") for _ in range(count)))
            rows.append(
                Row(
                    "read by id (p50)", by_id.median, "ms", target=at_most(_TARGET_MS), sample=by_id
                )
            )
        finally:
            broker.stop()
    return rows


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench schemas", description=__doc__)
    parser.add_argument("--count", type=int, default=300, help="schemas of each kind")
    parser.add_argument("--fields", type=int, default=1, help="fields of each schema")
    parser.add_argument("--record", action="store_true", help="keep the figures for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 where a target is missed")
    options = parser.parse_args(arguments)
    shown = {"count": options.count, "fields": options.fields}
    report = Report("schemas", title="Schemas", options=shown)
    report.add(*calls(options.count, options.fields))
    return report.finish(save=options.record, strict=options.strict)
