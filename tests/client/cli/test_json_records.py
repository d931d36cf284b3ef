"""Records as JSON and back."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_client import Record
from streambus_client._cli._json_records import from_json, record_as_json

DATA = st.none() | st.binary(max_size=20) | st.text(max_size=20).map(str.encode)


@given(
    key=DATA,
    value=DATA,
    headers=st.lists(st.tuples(st.text(max_size=5), DATA), max_size=3),
    timestamp_ms=st.integers(0, 2**62),
)
def test_records_round_trip(
    key: bytes | None,
    value: bytes | None,
    headers: list[tuple[str, bytes | None]],
    timestamp_ms: int,
) -> None:
    record = Record("t", 3, 7, timestamp_ms, key, value, tuple(headers))
    line = record_as_json(record).encode()
    assert b"\n" not in line
    assert from_json(line) == (key, value, headers, timestamp_ms, 3)


@pytest.mark.parametrize(
    "headers", [b'[["id", "77"]]', b'{"id": "77"}', b'[{"key": "id", "value": "77"}]']
)
def test_headers_are_pairs_or_objects(headers) -> None:
    assert from_json(b'{"value": "x", "headers": %s}' % headers).headers == [("id", b"77")]


def test_text_stays_readable() -> None:
    record = Record("t", 0, 0, 0, None, "Grüße".encode(), ())
    assert '"value":"Grüße"' in record_as_json(record)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"plain", "not a JSON object"),
        (b"[", "not a JSON object"),
        (b"\xff", "not a JSON object"),
        (b'{"id": 1}', "no 'value'"),
        (b'{"value": 1}', "neither text, null nor"),
        (b'{"value": {"base64": "*"}}', "not base64"),
        (b'{"value": {"base64": 1}}', "not base64"),
        (b'{"value": "x", "time": 1}', "'time'"),
        (b'{"value": "x", "timestamp_ms": "now"}', "timestamp_ms"),
        (b'{"value": "x", "headers": ["id", "77"]}', "headers"),
        (b'{"value": "x", "headers": "id"}', "headers"),
        (b'{"value": "x", "headers": [{"id": "7", "no": "8"}]}', "headers"),
        (b'{"value": "x", "headers": {"id": "7", "id": "8"}}', "twice"),
        (b'{"value": "\\ud800"}', "surrogate"),
        (b'[{"value": "x"}]', "one object per line"),
        pytest.param(b'{"value": ' + b"[" * 100_000, "nested", id="deep"),
        (b'{"value": "x", "headers": [[1, "b"]]}', "headers"),
    ],
)
def test_invalid_record_is_rejected_with_reason(line: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        from_json(line)
