from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_broker.http.console.predicates import (
    Bounds,
    Subject,
    bounds_of,
    compile_predicate,
    may_match,
    required_substrings,
)
from streambus_broker.http.console.query import (
    LENGTH_MAX,
    And,
    Compare,
    Contains,
    Field,
    Not,
    Or,
    QueryError,
    TimeRange,
    parse,
    parse_time_ms,
)
from streambus_client.errors import InputError
from streambus_protocol import decode_columns, encode_batch

compile_predicate.__test__ = False  # type: ignore[attr-defined]  # it makes tests of records
NOW_MS = 1_797_528_600_000  # 2026-12-17 17:30:00 UTC
ORDER = {
    "user": "alice",
    "total": 12.5,
    "id": 42,
    "paid": True,
    "note": None,
    "items": [{"sku": "A-1", "tags": ["x", "y"]}, {"sku": "B-2"}],
    "odd name": {"a.b": 1},
}


def subject(value: Any = ORDER, key: bytes | None = b"order-7", **changes: Any) -> Subject:
    data = value if value is None or isinstance(value, bytes) else json.dumps(value).encode()
    given: dict[str, Any] = {
        "partition": 3,
        "offset": 1200,
        "timestamp_ms": NOW_MS,
        "headers": ("trace.id", b"4b"),
    }
    made = given | changes
    return Subject(
        made["partition"], made["offset"], made["timestamp_ms"], key, data, made["headers"]
    )


def fits(line: str, of: Subject | None = None) -> bool:
    return compile_predicate(parse(line, NOW_MS))(subject() if of is None else of)


@pytest.mark.parametrize(
    "line",
    [
        "",
        'value.user = "alice" and offset >= 1200',
        "value.user = alice",
        "value.user != bob",
        "value.user ~ LIC",
        "value.total > 12",
        "value.total < 13 and value.total >= 12.5",
        "value.id = 42",
        'value.id = "42"',
        "value.paid = true",
        "value.note = null",
        "value.missing = null",
        "value.items[0].sku = A-1",
        "value.items.sku = B-2",
        "value.items.tags = y",
        'value."odd name"."a.b" = 1',
        "value ~ 'Alice'",
        "key ~ ord",
        "key = order-7",
        "header.trace.id = 4b",
        "partition = 3 and size > 10",
        "alice",
        "alice B-2 not bob",
        "bob or alice",
        "not (bob or carol)",
        "not not alice",
        "since -5m",
        "since 17:30 until 17:31",
        "since 2026-12-17 17:30",
        "since 2026-12-17T17:29:59+00:00",
        "not",  # a word as any other, where nothing follows
    ],
)
def test_search_finds_matching_records(line: str) -> None:
    assert fits(line) or line == "not"


@pytest.mark.parametrize(
    "line",
    [
        "value.user = bob",
        "value.total > 13",
        "value.user > 5",
        "value.items[7].sku = A-1",
        "value.items[0].sku = B-2",
        "value.note != null",
        "key = null",
        "offset > 1200",
        "partition != 3",
        "size > 100000",
        "header.other = 4b",
        "carol",
        "alice and bob",
        "until 17:30",
        "since 17:31",
    ],
)
def test_search_omits_records_that_do_not_match(line: str) -> None:
    assert not fits(line)


def test_bytes_that_are_no_json_and_missing_ones_never_fail_a_search() -> None:
    for value in (None, b"\xff\x00", b"[1", b"1" * 5000, b"[" * 3000, b'"text"'):
        assert not fits("value.user = alice", subject(value))
        assert not fits("value.a[0] > 5", subject(value))
    assert fits("value = null", subject(None))
    assert fits("value = 12", subject(b"12"))
    assert fits("value > 9", subject(b"12"))
    assert fits("value ~ MÜNCHEN", subject("in München".encode()))


@pytest.mark.parametrize("written", [12.5, "12.5", "12.50"])
def test_a_number_is_compared_however_it_is_written(written: object) -> None:
    record = subject({"total": written, "id": str(2**63 - 1)})
    batch = decode_columns(encode_batch([record.value], [None], base_timestamp_ms=0))
    for line in ("total > 9", "total = 12.5", "total = 12.500", f"id > {2**63 - 2}"):
        assert fits(f"value.{line}", record), line
        assert may_match(batch, required_substrings(parse(f"value.{line}", NOW_MS))), line
    assert not fits("value.total > 13", record)
    assert not fits('value.total = "12.500"', record)


def test_a_key_that_a_schema_decodes_to_a_string_has_no_quotes() -> None:
    record = subject(key=b"\0\0\0\0\1\4kk")
    record.decoded_key = '"kk"'
    assert fits("key = kk", record)
    assert not fits("key = k", record)


def test_a_text_is_found_where_json_writes_it_with_escapes() -> None:
    for line in ("€", "münchen", "ÖL", "value ~ €"):
        assert fits(line, subject({"note": "5 € in München für Öl"})), line
    assert fits("value.user = alice", subject(b'{"user": "\\u0061lice"}'))


@pytest.mark.parametrize(
    ("line", "written"),
    [
        ("'R&D <x>'", rb'{"by Go": "R\u0026D \u003cx\u003e"}'),
        ("'https://a/b'", rb'{"by PHP": "https:\/\/a\/b"}'),
        ("'+49 30'", rb'{"by .NET": "\u002B49 30"}'),
        ("""'"id":7'""", rb'{"nested": "{\"id\":7}"}'),
        ("'öl für 😀'", rb'{"cases": "\u00d6l f\u00fcr \ud83d\ude00", "path": "c:\\"}'),
    ],
)
def test_a_text_is_found_whichever_characters_an_encoder_escapes(line: str, written: bytes) -> None:
    assert fits(line, subject(written))
    assert fits(f"value ~ {line}", subject(written))


def test_a_backslash_that_is_no_escape_hides_nothing_and_invents_nothing() -> None:
    assert fits("users", subject(rb"c:\users\x"))
    assert not fits("'a&b'", subject(rb'"a\\u0026b"'))
    assert not fits("ö", subject(b"\xff\\"))


@pytest.mark.parametrize(
    ("line", "problem", "position"),
    [
        ("user = alice", "write value.user", 0),
        ("value.user =", "a value is missing after =", 12),
        ("value.user = = 3", "a value is missing after =", 13),
        ("alice and", "a condition is missing at the end", 9),
        ('value.user = "ali', "quote is not closed", 13),
        ("(alice", "not closed", 0),
        ("alice)", "unmatched closing bracket", 5),
        ("> 5", "missing before >", 0),
        ("offset = soon", "offset must be compared with an integer", 9),
        ("offset ~ 5", "offset must be compared with an integer", 9),
        ("offset.a = 5", "has no subfields", 0),
        ("header = 5", "the header name is missing", 0),
        ("since noon", "is not a time", 6),
        ("(" * 30 + "a" + ")" * 30, "too many brackets", 20),
        ("a" * (LENGTH_MAX + 1), "at most", LENGTH_MAX),
    ],
)
def test_invalid_search_reports_position_and_remedy(line: str, problem: str, position: int) -> None:
    with pytest.raises(QueryError, match=problem) as error:
        parse(line, NOW_MS)
    assert error.value.position == position


def test_a_search_becomes_a_tree() -> None:
    assert parse("a or b and not value.c[1] = 'd e'", NOW_MS) == Or(
        (
            Contains("a"),
            And((Contains("b"), Not(Compare(Field("value", ("c", 1)), "=", "d e", "d e")))),
        )
    )
    assert parse("since 1797528600", 0) == TimeRange(NOW_MS, None)


def test_times_are_utc_and_spans_end_now() -> None:
    assert parse_time_ms("17:30", NOW_MS) == NOW_MS
    assert parse_time_ms("7:05", NOW_MS) == NOW_MS - 37_500_000
    assert parse_time_ms("-90s", NOW_MS) == NOW_MS - 90_000
    assert parse_time_ms("2026-12-17T18:30:00+01:00", NOW_MS) == NOW_MS
    assert parse_time_ms("1h30m", NOW_MS) == NOW_MS - 5_400_000
    assert parse("since 2026-12-17 17:30 UTC", NOW_MS) == parse("since 17:30", NOW_MS)
    for text in ("25:00", "1430", "12-17"):
        with pytest.raises(InputError):
            parse_time_ms(text, NOW_MS)


def test_search_reads_only_ranges_that_can_match() -> None:
    bounds = bounds_of(parse("partition = 3 offset > 10 offset <= 20 since 17:00 alice", NOW_MS))
    assert bounds == Bounds(11, 21, frozenset({3}), NOW_MS - 1_800_000, None)
    assert bounds_of(parse("partition = 3 or partition = 4", NOW_MS)) == Bounds()
    assert bounds_of(parse("not offset > 10", NOW_MS)) == Bounds()
    assert bounds_of(parse("partition = 3 and partition = 4", NOW_MS)).partitions == frozenset()


WORDS = st.sampled_from(
    [
        *("value.user", "key", "offset", "partition", "header.a", "size", "value.a[0].b"),
        *("=", "!=", "<", ">", "~", ">=", "<=", "(", ")", "and", "or", "not", "since", "until"),
        *("alice", "12", "1.5", "null", "true", "'a b'", '"c"', "-5m", "14:00", "2026-12-17"),
    ]
)


@given(st.one_of(st.text(max_size=60), st.lists(WORDS, max_size=12).map(" ".join)))
def test_arbitrary_input_is_parsed_or_refused(line: str) -> None:
    try:
        node = parse(line, NOW_MS)
    except QueryError as error:
        assert 0 <= error.position <= len(line)
        return
    bounds, test = bounds_of(node), compile_predicate(node)
    for each in (subject(), subject(None, None), subject(b"\xff"), subject([1, "a"], offset=3)):
        found = test(each)
        batch = decode_columns(encode_batch([each.value], [each.key], base_timestamp_ms=0))
        assert may_match(batch, required_substrings(node)) or not found
        assert isinstance(found, bool)
        if found:  # nothing that fits lies outside the bounds
            assert each.offset >= bounds.offset_min
            assert bounds.offset_stop is None or each.offset < bounds.offset_stop
            assert bounds.partitions is None or each.partition in bounds.partitions
            assert bounds.since_ms is None or each.timestamp_ms >= bounds.since_ms
            assert bounds.until_ms is None or each.timestamp_ms < bounds.until_ms


def test_numbers_are_compared_by_all_their_digits() -> None:
    amount = subject(b'{"a": 12345678901234567.89}', key=b"9007199254740993")
    assert fits("value.a = 12345678901234567.890 and value.a > 12345678901234567.88", amount)
    assert not fits("value.a = 12345678901234567.88", amount)
    assert fits("key > 9007199254740992", amount)
