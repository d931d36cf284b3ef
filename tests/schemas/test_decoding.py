"""Valid records that are hard to represent as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.schemas.test_protobuf import decode

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient

ENVELOPE = """
syntax = "proto3";
import "google/protobuf/any.proto";
import "google/protobuf/timestamp.proto";
message Envelope { google.protobuf.Any inside = 1; google.protobuf.Timestamp at = 2; }
message Letter { int32 pages = 1; }
"""


def head(schema_id: int) -> bytes:
    return b"\0" + schema_id.to_bytes(4)


def field(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2, len(content)]) + content


def test_unusual_message_leaves_others_readable(rest: RestClient) -> None:
    start = head(rest.register_ok("envelope", ENVELOPE, "PROTOBUF")) + b"\0"
    plain, own, foreign, late = decode(
        rest,
        start + field(2, b"\x08\x3c"),
        start + field(1, field(1, b"x/Letter") + field(2, b"\x08\x02")),
        start + field(1, field(1, b"x/Parcel")),
        start + field(2, b"\x08\xff\xff\xff\xff\xff\x3f"),  # milliseconds, given as seconds
    )
    assert plain == {"at": "1970-01-01T00:01:00Z"}
    assert own == {"inside": {"@type": "x/Letter", "pages": 2}}
    assert "x/Parcel" in foreign
    assert "Timestamp is not valid" in late


def test_out_of_range_time_is_shown_as_number(rest: RestClient) -> None:
    """Java's ``Long.MAX_VALUE`` often stands for "never"."""
    times = {"type": "array", "items": {"type": "long", "logicalType": "timestamp-millis"}}
    record = head(rest.register_ok("never", times)) + b"\x04\xfe" + b"\xff" * 8 + b"\x01\x00\x00"
    assert decode(rest, record) == [[2**63 - 1, "1970-01-01T00:00:00+00:00"]]


def test_a_decoded_record_is_json_even_with_nan(rest: RestClient) -> None:
    start = head(rest.register_ok("readings", {"type": "array"}, "JSON"))
    assert decode(rest, start + b"[NaN, Infinity, 1.5]") == [["nan", "inf", 1.5]]


def test_many_records_of_a_large_schema_are_decoded_in_time(rest: RestClient) -> None:
    """Building the descriptors for each record took longer than the worker may."""
    fields = "".join(f"optional string field_{number} = {number};" for number in range(1, 21))
    messages = "".join(f"message M{number} {{ {fields} }}" for number in range(400))
    record = head(rest.register_ok("large", f'syntax = "proto3"; {messages}', "PROTOBUF"))
    assert decode(rest, *[record + b"\0" + field(1, b"a")] * 5_000) == [{"field_1": "a"}] * 5_000
