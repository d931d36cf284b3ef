"""Regenerate Kafka's messages: ``python -m tools.kafka_messages``.

The schemas come from the ``kafka-clients`` jar, which Maven fetches. The output describes the wire
in the notation of ``streambus_protocol.kafka._types``. It has one module for each API, a table of
the APIs and a table of the error codes. All of it is committed.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.kafka import VERSION, client_jar, jars

PACKAGE = Path(__file__).parents[1] / "packages/streambus-protocol/src/streambus_protocol/kafka"
API_KEYS = (
    *(0, 1, 2, 3, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28),
    *(29, 30, 31, 32, 33, 34, 35, 36, 37, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51, 55, 60, 61, 65),
    *(66, 68, 69, 74, 75, 76, 77, 78, 79, 90, 91, 92),
)
"""The APIs that clients and their tools use."""

_COMMENT = re.compile(r"^\s*//.*$", re.MULTILINE)
_WORD = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_RENAMED = {"count": "partition_count", "index": "partition_index"}
"""Field names that collide with tuple methods."""
_NUMBERS = {
    **{name: name.replace("int", "Int") for name in ("int8", "int16", "int32", "int64")},
    "uint16": "UInt16",
    "float64": "Float64",
}
_PLAIN = {**_NUMBERS, "bool": "bool", "string": "str", "bytes": "bytes"}
_OWN = {"uuid": "Uuid", "records": "Records"}
_EMPTY = {"bool": "False", "string": '""', "bytes": 'b""', "records": 'b""', "uuid": "NO_UUID"}
_ERRORS_PROGRAM = """
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.protocol.Errors;

class Codes {
    public static void main(String[] arguments) {
        for (Errors error : Errors.values()) {
            boolean again = error.exception() instanceof RetriableException;
            System.out.println(error.code() + " " + error.name() + " " + again);
        }
    }
}
"""


class Versions(NamedTuple):
    """A range of versions, both ends included."""

    first: int
    last: int

    @classmethod
    def parse(cls, text: str, within: Versions) -> Versions | None:
        """Parse Kafka's range notation, clamped to an API's versions; None if it is empty."""
        if text == "none":
            return None
        first, _, last = text.partition("-")
        if text.endswith("+"):
            first, last = text[:-1], str(within.last)
        low, high = max(int(first), within.first), min(int(last or first), within.last)
        return cls(low, high) if low <= high else None


def format_versions(versions: Versions, within: Versions) -> str:
    """Format a version range; empty if it covers all versions."""
    if versions == within:
        return ""
    if versions.last == within.last:
        return f"{versions.first}+"
    return f"{versions.first}-{versions.last}"


def snake_case(name: str) -> str:
    """Turn ``LastKnownElr`` into ``last_known_elr``."""
    return _WORD.sub("_", name).lower()


class Module:
    """The declarations of one API, with nested structures before their users."""

    def __init__(self, request: dict[str, Any], response: dict[str, Any]) -> None:
        self.name = request["name"].removesuffix("Request")
        first, _, last = request["validVersions"].partition("-")
        self.versions = Versions(int(first), int(last or first))
        self.classes: dict[str, str] = {}
        self._contents: dict[str, set[str]] = {}
        for schema in (request, response):
            self._collect(schema["fields"], self._structures(schema))
        for schema in (request, response):
            side = "Request" if schema is request else "Response"
            self._side, self._known = side, self._structures(schema)
            about = f"A {side.lower()} of the {self.name} API."
            self._declare(schema["name"], schema["fields"], about, self.versions)

    def _structures(self, schema: dict[str, Any]) -> dict[str, Any]:
        return {one["name"]: one["fields"] for one in schema.get("commonStructs", [])}

    def _collect(self, fields: list[dict[str, Any]], known: dict[str, Any]) -> None:
        """Find the names that request and response use for different things."""
        for field in fields:
            name = field["type"].removeprefix("[]")
            if name[0].isupper():
                inner = field.get("fields") or known[name]
                facts = [{**one, "about": ""} for one in inner]
                self._contents.setdefault(name, set()).add(json.dumps(facts, sort_keys=True))
                self._collect(inner, known)

    def _declare(
        self, name: str, fields: list[dict[str, Any]], about: str, within: Versions
    ) -> None:
        """Declare a structure that is used in the versions ``within``."""
        lines = [f"class {name}(NamedTuple):", f'    """{about}"""', ""]
        lines += [line for field in fields if (line := self._field(name, field, within))]
        self.classes[name] = "\n".join(lines)

    def _field(self, owner: str, field: dict[str, Any], within: Versions) -> str | None:
        versions = Versions.parse(field["versions"], within)
        if versions is None:
            return None
        kind = field["type"].removeprefix("[]")
        name = _RENAMED.get(snake_case(field["name"]), snake_case(field["name"]))
        if kind[0].isupper():
            kind = self._structure(kind, field, f"{owner}.{name}", versions)
        hint = {**_PLAIN, **_OWN}.get(kind, kind)
        if field["type"].startswith("[]"):
            hint = f"tuple[{hint}, ...]"
        notes = [format_versions(versions, within)]
        nullable = Versions.parse(field.get("nullableVersions", "none"), versions)
        if nullable:
            hint += " | None"
            if nullable != versions:
                notes.append(f"null {format_versions(nullable, versions)}")
        if "tag" in field:
            assert Versions.parse(field["taggedVersions"], versions) == versions
            notes.append(f"tag {field['tag']}")
        if field.get("ignorable") and versions != within:
            notes.append("ignorable")
        note = " ".join(filter(None, notes))
        hint = f'Annotated[{hint}, "{note}"]' if note else hint
        return f"    {name}: {hint} = {self._default(field, kind)}"

    def _structure(self, name: str, field: dict[str, Any], user: str, within: Versions) -> str:
        """Declare a nested structure if it is new; return its name, made unique if needed."""
        inner = field.get("fields")
        if inner is None:
            inner, within = self._known[name], self.versions  # several fields use it
        unique = name if len(self._contents[name]) == 1 else self._side + name
        if unique not in self.classes:
            entry = "One of" if field["type"].startswith("[]") else "The value of"
            self._declare(unique, inner, f"{entry} ``{user}``.", within)
        return unique

    def _default(self, field: dict[str, Any], kind: str) -> str:
        default = field.get("default")
        if default in (None, "") or (default == "null" and "nullableVersions" not in field):
            if field["type"].startswith("[]"):
                return "()"
            return _EMPTY.get(kind, "0" if kind in _NUMBERS else f"{kind}()")
        if default == "null":
            return "None"
        if kind in _NUMBERS:
            return str(int(str(default), 0)) if kind != "float64" else str(float(default))
        return str(default).capitalize() if kind == "bool" else json.dumps(default)

    def render(self) -> str:
        """The module's text, to be formatted."""
        body = "\n\n\n".join(self.classes.values())
        types = [*_NUMBERS.values(), *_OWN.values(), "NO_UUID"]
        ours = [name for name in types if re.search(rf"\b{name}\b", body)]
        lines = [
            f'"""Kafka\'s {self.name} API, written by ``tools/kafka_messages.py``."""',
            "\nfrom typing import Annotated\n" if "Annotated[" in body else "",
            "from streambus_protocol._tuples import NamedTuple",
        ]
        if ours:
            lines.append(f"from streambus_protocol.kafka._types import {', '.join(sorted(ours))}\n")
        return "\n".join([*lines, "", body, ""])


def schemas() -> dict[str, dict[str, Any]]:
    """Read every schema of the jar by its name."""
    found = {}
    with zipfile.ZipFile(client_jar()) as archive:
        for name in archive.namelist():
            if re.fullmatch(r"common/message/\w+\.json", name):
                schema = json.loads(_COMMENT.sub("", archive.read(name).decode()))
                found[schema["name"]] = schema
    return found


def render_apis(pairs: list[tuple[dict[str, Any], dict[str, Any]]]) -> str:
    """The table of APIs: key, name, versions, first flexible version."""
    rows = []
    for request, _ in pairs:
        name = request["name"].removesuffix("Request")
        first, _, last = request["validVersions"].partition("-")
        flexible = request["flexibleVersions"].removesuffix("+")
        flexible = "None" if flexible == "none" else flexible
        rows.append(f'    ({request["apiKey"]}, "{name}", {first}, {last or first}, {flexible}),')
    return "\n".join(
        [
            '"""Kafka\'s APIs, written by ``tools/kafka_messages.py``.',
            "",
            f"Key, name, first and last version in Kafka {VERSION}, first flexible version.",
            '"""',
            "",
            "ROWS: tuple[tuple[int, str, int, int, int | None], ...] = (",
            *rows,
            ")",
            "",
        ]
    )


def render_errors() -> str:
    """The table of error codes; Kafka's exception classes determine which are retriable."""
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder) / "Codes.java"
        program.write_text(_ERRORS_PROGRAM, encoding="utf-8")
        done = subprocess.run(
            ["java", "-cp", f"{jars()}/*", str(program)], capture_output=True, text=True, check=True
        )
    codes = [line.split() for line in done.stdout.splitlines()]
    return "\n".join(
        [
            '"""Kafka\'s error codes, written by ``tools/kafka_messages.py``."""',
            "",
            "from __future__ import annotations",
            "",
            "from enum import IntEnum",
            "",
            "",
            "class KafkaErrorCode(IntEnum):",
            f'    """The error codes of Kafka {VERSION} under their names there."""',
            "",
            *(f"    {name} = {code}" for code, name, _ in codes),
            "",
            "    @classmethod",
            "    def _missing_(cls, value: object) -> KafkaErrorCode | None:",
            '        """Read a newer Kafka\'s code as its clients do: as an unknown error."""',
            "        return cls.UNKNOWN_SERVER_ERROR if isinstance(value, int) else None",
            "",
            "    @property",
            "    def retriable(self) -> bool:",
            '        """Whether Kafka\'s own clients send the same request again."""',
            "        return self in _RETRIABLE",
            "",
            "",
            "_RETRIABLE = frozenset({",
            *(f"    KafkaErrorCode.{name}," for _, name, again in codes if again == "true"),
            "})",
            "",
        ]
    )


def render(*, with_errors: bool = True) -> dict[str, str]:
    """The unformatted files by path within the package; the error codes need Java."""
    known = schemas()
    names = {one["apiKey"]: name for name, one in known.items() if one["type"] == "request"}
    pairs = [
        (known[names[key]], known[names[key].removesuffix("Request") + "Response"])
        for key in API_KEYS
    ]
    files = {"_api_table.py": render_apis(pairs)}
    if with_errors:
        files["_error_codes.py"] = render_errors()
    for request, response in pairs:
        module = Module(request, response)
        files[f"messages/{snake_case(module.name)}.py"] = module.render()
    return files


def main() -> int:
    """Write the files and let ruff format them."""
    files = render()
    for name, text in files.items():
        (PACKAGE / name).write_text(text, encoding="utf-8")
    paths = [PACKAGE / name for name in files]
    subprocess.run(["ruff", "check", "-q", "--select", "I", "--fix", *paths], check=True)
    subprocess.run(["ruff", "format", "-q", *paths], check=True)
    print(f"{len(files)} files written below {PACKAGE.name}/")
    return 0


if __name__ == "__main__":
    sys.exit(main())
