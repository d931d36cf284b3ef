"""Compiles a query into a record predicate, and into bounds that limit the scan. Pure."""

from __future__ import annotations

import json
import re
from decimal import Decimal
from itertools import chain
from typing import TYPE_CHECKING, Any

from streambus_broker.http.console.formats import FORMATS, FormatError
from streambus_broker.http.console.query import (
    And,
    Compare,
    Contains,
    Not,
    Or,
    TimeRange,
    read_number,
)
from streambus_client import Record
from streambus_client.inputs.exact_json import Digits, dump_json
from streambus_client.inputs.framing import FRAME_HEADERS, Part, paired, prefixed
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from streambus_broker.http.console.query import Node, Scalar
    from streambus_protocol import Columns

    Test = Callable[["Subject"], bool]

_NOT_JSON: Any = object()
_PATH_VALUES_MAX = 1000
_PLAIN = re.compile(r"[A-Za-z0-9_.:@ -]+")
"""Text that JSON encoders do not normally escape."""
_NO_ESCAPE = re.compile(r'\\(?!["/bfnrt]|u[0-9a-fA-F]{4})')
_EXACT = json.JSONDecoder(parse_float=Digits)
_LENIENT = json.JSONDecoder(strict=False)


class Subject:
    """A record to test against a query.

    Attributes:
        partition: Its partition.
        offset: Its offset.
        timestamp_ms: Its time.
        key: Its key.
        value: Its value.
        headers: Name, value, name, value ...
        decoded: The value as text, if a schema or the chosen format decodes it.
        decoded_key: The key as text, if a schema or the chosen format decodes it.
        format_errors: For ``key`` and ``value``, once a chosen format has been applied: why the
            bytes do not fit it, or an empty text if they do.
    """

    __slots__ = (
        "_json",
        "decoded",
        "decoded_key",
        "format_errors",
        "headers",
        "key",
        "offset",
        "partition",
        "timestamp_ms",
        "value",
    )

    def __init__(
        self,
        partition: int,
        offset: int,
        timestamp_ms: int,
        key: bytes | None,
        value: bytes | None,
        headers: Sequence[str | bytes | None] = (),
    ) -> None:
        self.partition = partition
        self.offset = offset
        self.timestamp_ms = timestamp_ms
        self.key = key
        self.value = value
        self.headers = headers
        self.decoded: str | None = None
        self.decoded_key: str | None = None
        self.format_errors: dict[Part, str] = {}
        self._json: dict[str, Any] = {}

    def apply_formats(self, formats: Mapping[Part, str]) -> None:
        """Decode the key and value in their chosen formats, which take the place of any schema."""
        for part, name in formats.items():
            if part in self.format_errors:
                continue
            data = self.key if part == "key" else self.value
            text = None
            self.format_errors[part] = ""
            try:
                text = None if data is None else FORMATS[name].decode(data)
            except FormatError as error:
                self.format_errors[part] = str(error)
            self.set_decoded(part, text)

    def set_decoded(self, part: Part, text: str | None) -> None:
        """Store the text of the key or value."""
        if part == "key":
            self.decoded_key = text
        else:
            self.decoded = text

    def searched_bytes(self, part: Part) -> bytes | None:
        """The key or value; None if its chosen format fits, so that only the text is searched."""
        if self.format_errors.get(part) == "":
            return None
        return self.key if part == "key" else self.value

    def payload(self, part: Part) -> bytes | None:
        """The key or value with its schema id in front, also if a header holds that."""
        return prefixed(self.key if part == "key" else self.value, part, paired(self.headers))

    @property
    def header_pairs(self) -> tuple[tuple[str, bytes | None], ...]:
        """The name and value of each header."""
        return tuple(zip(self.headers[::2], self.headers[1::2], strict=True))  # type: ignore[arg-type]  # they alternate

    def as_record(self, topic: str) -> Record:
        """The record as a consumer of ``topic`` receives it."""
        position = topic, self.partition, self.offset
        return Record(*position, self.timestamp_ms, self.key, self.value, self.header_pairs)

    def json(self, root: str) -> Any:
        """The key or value parsed as JSON; `_NOT_JSON` if it is not JSON."""
        if root not in self._json:
            both = (self.decoded_key, self.key) if root == "key" else (self.decoded, self.value)
            source = both[1] if both[0] is None else both[0]
            self._json[root] = _read_json(source)
        return self._json[root]


def _read_json(source: str | bytes | None) -> Any:
    if source is None:
        return None
    try:
        if not isinstance(source, str):
            source = source.decode(json.detect_encoding(source), "surrogatepass")
        return _EXACT.decode(source)
    except ValueError, RecursionError:
        return _NOT_JSON


# --- bounds --------------------------------------------------------------------------------------


class Bounds(NamedTuple):
    """The range that can hold matching records; nothing outside it has to be read.

    Attributes:
        offset_min: The first offset.
        offset_stop: The exclusive end offset; None for no bound.
        partitions: The partitions to read; None for all.
        since_ms: The inclusive lower bound on timestamps.
        until_ms: The exclusive upper bound on timestamps.
    """

    offset_min: int = 0
    offset_stop: int | None = None
    partitions: frozenset[int] | None = None
    since_ms: int | None = None
    until_ms: int | None = None

    def intersect(self, other: Bounds) -> Bounds:
        """The intersection of both bounds."""
        partitions = self.partitions
        if partitions is None or other.partitions is None:
            partitions = other.partitions if partitions is None else partitions
        else:
            partitions &= other.partitions
        return Bounds(
            max(self.offset_min, other.offset_min),
            _least(self.offset_stop, other.offset_stop),
            partitions,
            max(
                (each for each in (self.since_ms, other.since_ms) if each is not None), default=None
            ),
            _least(self.until_ms, other.until_ms),
        )


def _least(one: int | None, other: int | None) -> int | None:
    return min((each for each in (one, other) if each is not None), default=None)


def bounds_of(node: Node) -> Bounds:
    """Derive partition, offset and time bounds from a query."""
    if isinstance(node, TimeRange):
        return Bounds(since_ms=node.since_ms, until_ms=node.until_ms)
    if isinstance(node, And):
        found = Bounds()
        for part in node.parts:
            found = found.intersect(bounds_of(part))
        return found
    if isinstance(node, Compare) and type(node.literal) is int:
        number = node.literal
        if node.field.root == "partition" and node.op == "=":
            return Bounds(partitions=frozenset({number}))
        if node.field.root == "offset":
            return {
                "=": Bounds(number, number + 1),
                ">": Bounds(number + 1),
                ">=": Bounds(number),
                "<": Bounds(offset_stop=number),
                "<=": Bounds(offset_stop=number + 1),
            }.get(node.op, Bounds())
    return Bounds()


# --- whole batches -------------------------------------------------------------------------------


def required_substrings(node: Node) -> tuple[bytes, ...]:
    """Return lowercase substrings that a batch must contain to have any match."""
    if isinstance(node, And):
        return tuple(needle for part in node.parts for needle in required_substrings(part))
    is_text = isinstance(node, Contains) or (
        isinstance(node, Compare)
        and node.field.root in ("key", "value")
        and node.op in ("=", "~")
        and node.literal is not None
        and (node.op == "~" or type(node.literal) is not float)  # 12.50 may be written as 12.5
    )
    if is_text and _PLAIN.fullmatch(node.text):  # type: ignore[union-attr]  # one of these two
        return (node.text.lower().encode(),)  # type: ignore[union-attr]  # as above
    return ()


def has_schema_ids(columns: Columns) -> bool:
    """Whether a key or value in a batch may have a schema id: in a header, or after a zero byte."""
    return _has_frame_headers(columns) or min(_payloads(columns), default=b"")[:1] == b"\0"


def _has_frame_headers(columns: Columns) -> bool:
    found = chain.from_iterable(each[::2] for each in columns.flat_headers or () if each)
    return not set(FRAME_HEADERS.values()).isdisjoint(found)


def _payloads(columns: Columns) -> Iterator[bytes]:
    return filter(None, chain(columns.values, columns.keys or ()))


def may_match(columns: Columns, needles: Sequence[bytes]) -> bool:
    """Whether a batch can hold a matching record.

    Cost: a tenth of testing each record.
    """
    if not needles:
        return True
    text = b"\n".join(_payloads(columns)).lower()
    if _has_frame_headers(columns) or (b"\0" in text and has_schema_ids(columns)):
        return True  # binary encodings must be decoded before they can be searched
    return b"\\" in text or all(needle in text for needle in needles)


# --- predicates ----------------------------------------------------------------------------------


def fold_uuids(node: Node, formats: Mapping[Part, str]) -> Node:
    """Lowercase the literals that are compared with UUIDs, which are decoded in lowercase."""
    if isinstance(node, And | Or):
        return type(node)(tuple(fold_uuids(part, formats) for part in node.parts))
    if isinstance(node, Not):
        return Not(fold_uuids(node.part, formats))
    if isinstance(node, Compare) and (node.field.root, "uuid") in formats.items():
        return node._replace(text=node.text.lower())
    return node


def compile_predicate(node: Node) -> Test:
    """Compile a query into a record predicate."""
    if isinstance(node, And | Or):
        tests = [compile_predicate(part) for part in node.parts]
        if isinstance(node, And):
            return lambda subject: all(test(subject) for test in tests)
        return lambda subject: any(test(subject) for test in tests)
    if isinstance(node, Not):
        inner = compile_predicate(node.part)
        return lambda subject: not inner(subject)
    if isinstance(node, TimeRange):
        since_ms, until_ms = node.since_ms, node.until_ms
        return lambda subject: (
            (since_ms is None or subject.timestamp_ms >= since_ms)
            and (until_ms is None or subject.timestamp_ms < until_ms)
        )
    if isinstance(node, Contains):
        holds = _substring_matcher(node.text)
        return lambda subject: (
            holds(subject.searched_bytes("value"))
            or holds(subject.searched_bytes("key"))
            or holds(_decoded_or_raw(subject.decoded, None))
            or holds(_decoded_or_raw(subject.decoded_key, None))
        )
    return _comparison(node)


def _decoded_or_raw(decoded: str | None, data: bytes | None) -> bytes | None:
    """Return the decoded text if there is any, else the raw bytes; strings are unquoted."""
    if decoded is None:
        return data
    text: str = json.loads(decoded) if decoded.startswith('"') else decoded
    return text.encode(errors="replace")


def _substring_matcher(text: str) -> Callable[[bytes | None], bool]:
    """Build a case-insensitive substring test that also matches JSON-escaped text."""
    folded = text.casefold()
    if _PLAIN.fullmatch(text):
        needle = folded.encode()
        return lambda data: data is not None and needle in data.lower()

    def holds(data: bytes | None) -> bool:
        if data is None:
            return False
        read = data.decode(errors="replace")
        return folded in read.casefold() or ("\\" in read and folded in _unescaped(read).casefold())

    return holds


def _unescaped(text: str) -> str:
    """Decode JSON escape sequences, and leave other backslashes unchanged."""
    single = _NO_ESCAPE.sub(r"\\u005c", text.replace("\\\\", "\\u005c"))
    quoted = single.replace('\\"', '"').replace('"', '\\"')
    plain: str = _LENIENT.decode(f'"{quoted}"')
    return plain


def _comparison(node: Compare) -> Test:
    (root, path), op = node.field, node.op
    if op == "!=":
        same = _comparison(node._replace(op="="))
        return lambda subject: not same(subject)
    if root in ("offset", "partition", "size"):
        assert type(node.literal) is int, "the query parser requires an integer"
        number, compare = node.literal, _COMPARATORS[op]
        if root == "size":
            return lambda subject: compare(len(subject.value or b""), number)
        return lambda subject: compare(getattr(subject, root), number)
    if root == "header":
        matches = _raw_predicate(node)
        name = path[0]
        return lambda subject: any(
            each == name and matches(subject.headers[at + 1])  # type: ignore[arg-type]  # pairs
            for at, each in enumerate(subject.headers)
            if not at % 2
        )
    if not path:
        matches = _raw_predicate(node)
        if root == "key":
            return lambda subject: matches(_decoded_or_raw(subject.decoded_key, subject.key))
        return lambda subject: matches(_decoded_or_raw(subject.decoded, subject.value))
    return _json_predicate(node)


def _raw_predicate(node: Compare) -> Callable[[bytes | None], bool]:
    """Compare a whole key, value or header."""
    op, text = node.op, node.text
    if op == "~":
        return _substring_matcher(text)
    if node.literal is None and op == "=":
        return lambda data: data is None
    if op == "=":
        wanted = text.encode()
        return lambda data: data == wanted
    compare = _COMPARATORS[op]

    def test(data: bytes | None) -> bool:
        if data is None:
            return False
        if isinstance(node.literal, int | float):
            return _compare_numbers(op, data.decode(errors="replace"), text)
        return compare(data, text.encode())

    return test


def _json_predicate(node: Compare) -> Test:
    """Build a predicate on a JSON field of the key or value; a list matches if any element does."""
    (root, path), op = node.field, node.op
    matches = _scalar_predicate(op, node.literal, node.text)

    def test(subject: Subject) -> bool:
        found = list(_values_at_path(subject.json(root), path))
        return any(map(matches, found)) if found else matches(None)

    quick = node.text.encode() if node.text.isascii() and node.text.isalnum() else b""
    if root != "value" or not quick or op != "=" or type(node.literal) is not str:
        return test

    def quick_test(subject: Subject) -> bool:
        value = subject.value
        # JSON may escape any letter, in which case only the parsed text can be matched.
        if subject.decoded is None and value is not None and quick not in value:
            return b"\\" in value and test(subject)
        return test(subject)

    return quick_test


def _values_at_path(document: Any, path: tuple[str | int, ...]) -> Iterator[Any]:
    """Yield the values at a JSON path; a field name applies to each element of a list."""
    found = [document]
    for step in path:
        deeper: list[Any] = []
        for each in found:
            if isinstance(step, int):
                if isinstance(each, list) and step < len(each):
                    deeper.append(each[step])
            elif isinstance(each, dict):
                if step in each:
                    deeper.append(each[step])
            elif isinstance(each, list):
                deeper += [one[step] for one in each if isinstance(one, dict) and step in one]
        found = deeper[:_PATH_VALUES_MAX]
    for each in found:
        if isinstance(each, list):
            yield from each[:_PATH_VALUES_MAX]
        else:
            yield each


def _scalar_predicate(op: str, literal: Scalar, text: str) -> Callable[[Any], bool]:
    if op == "~":
        folded = text.casefold()
        return lambda found: folded in _as_text(found).casefold()
    compare = _COMPARATORS[op]
    if type(literal) in (int, float):
        return lambda found: _is_number(found) and _compare_numbers(op, str(found), text)
    if op != "=":
        return lambda found: type(found) is str and compare(found, text)
    if literal is None:
        return lambda found: found is None
    return lambda found: found is not None and _as_text(found) == text


def _compare_numbers(op: str, one: str, other: str) -> bool:
    """Compare two numbers by all their digits; False if one is not a number."""
    try:
        return _COMPARATORS[op](Decimal(one), Decimal(other))
    except ArithmeticError:
        return False


def _is_number(found: Any) -> bool:
    """Whether a field is a number: Protobuf's 64-bit integers and Avro's decimals are strings."""
    if type(found) is str:
        return read_number(found) is not None
    return type(found) in (int, float, Digits)


def _as_text(found: Any) -> str:
    return found if isinstance(found, str) else dump_json(found, compact=False)


_COMPARATORS: dict[str, Callable[[Any, Any], bool]] = {
    "=": lambda one, other: one == other,
    "<": lambda one, other: one < other,
    "<=": lambda one, other: one <= other,
    ">": lambda one, other: one > other,
    ">=": lambda one, other: one >= other,
}
