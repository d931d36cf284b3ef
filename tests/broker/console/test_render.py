from __future__ import annotations

import json
from html.parser import HTMLParser

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_broker.http.console.formatting import format_duration, moment, number, size
from streambus_broker.http.console.positions import PageCursor, decode_cursor, encode_cursor
from streambus_broker.http.console.render import DisplayFormat, preview, render_value

OURS = {"div", "pre", "details", "summary", "ul", "li", "b", "i", "small", "span"}


class Markup(HTMLParser):
    """Collects what a browser would see as markup, and as text."""

    def __init__(self, markup: str) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.attributes: set[str] = set()
        self.text = ""
        self.feed(markup)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.attributes |= {name for name, _ in attrs}

    def handle_data(self, data: str) -> None:
        self.text += data


def test_json_folds_and_keeps_every_digit() -> None:
    value = b'{"id": 12345678901234567890123, "total": 1.10, "items": [{"sku": "A"}], "no": null}'
    shown = render_value(value)
    assert shown.form is DisplayFormat.JSON
    found = Markup(shown.markup)
    assert "12345678901234567890123" in found.text
    assert "1.10" in found.text
    assert {"details", "summary"} <= found.tags


def test_each_form_can_be_requested() -> None:
    assert render_value(b'{"a": 1}').forms == (
        DisplayFormat.JSON,
        DisplayFormat.TEXT,
        DisplayFormat.HEX,
    )
    assert "7b 22 61 22" in render_value(b'{"a": 1}', DisplayFormat.HEX).markup
    assert render_value(b'{"a": 1}', DisplayFormat.TEXT).form is DisplayFormat.TEXT
    assert render_value(b"\xff\xfe").forms == (DisplayFormat.HEX,)
    assert render_value(b"plain").forms == (DisplayFormat.TEXT, DisplayFormat.HEX)
    assert (
        render_value(b"\x00\x00\x00\x00\x07x", None, '{"from": "a schema"}').form
        is DisplayFormat.JSON
    )


def test_large_values_are_marked_as_truncated() -> None:
    shown = render_value(json.dumps({"blob": "x" * 5_000_000}).encode())
    assert (shown.form, shown.shown_bytes) == (DisplayFormat.TEXT, 65536)
    assert len(shown.markup) < 70_000
    binary = render_value(b"\xff" * 1_000_000)
    assert (binary.form, binary.shown_bytes) == (DisplayFormat.HEX, 4096)
    assert "4000 more" in Markup(render_value(json.dumps(list(range(6000))).encode()).markup).text
    assert preview(b"y" * 1_000_000).cut


def test_truncation_splits_no_character() -> None:
    assert render_value(("ä" * 100_000).encode()).form is DisplayFormat.TEXT
    for before in ("", "a", "ab"):
        assert preview((before + "€" * 1000).encode()).kind == "text"


def test_lone_surrogates_are_replaced() -> None:
    shown = render_value(b'{"a\\ud800": ["\\udfff"]}')
    assert shown.form is DisplayFormat.JSON
    assert "a\ufffd" in shown.markup.encode().decode()


@pytest.mark.parametrize(
    "hostile",
    [
        "<script>alert(1)</script>",
        '"><img src=x onerror=alert(1)>',
        "'><svg/onload=alert(1)>",
        "</pre><a href=javascript:alert(1)>x</a>",
        "<!--",
    ],
)
def test_untrusted_values_are_shown_as_text(hostile: str) -> None:
    for value in (hostile, json.dumps({hostile: [hostile]}), json.dumps([hostile])):
        for form in (None, *DisplayFormat):
            found = Markup(render_value(value.encode(), form).markup)
            assert found.tags <= OURS
            assert found.attributes <= {"class", "open", "tabindex"}


def test_record_cannot_reverse_the_text_direction() -> None:
    assert "\u202e" not in preview("a\u202eb".encode()).text
    assert "\u202e" not in render_value("a\u202eb".encode()).markup


@given(st.binary(max_size=200), st.sampled_from([None, *DisplayFormat]))
def test_arbitrary_bytes_can_be_shown(data: bytes, form: DisplayFormat | None) -> None:
    assert Markup(render_value(data, form).markup).tags <= OURS
    preview(data)


@given(
    st.one_of(st.none(), st.integers(0, 2**50)),
    st.integers(0, 2**50),
    st.integers(0, 2**40),
    st.dictionaries(st.integers(0, 10_000), st.integers(0, 2**60), max_size=20),
)
def test_positions_survive_a_link(
    until_ms: int | None, searched: int, took: int, offsets: dict[int, int]
) -> None:
    positions = PageCursor(until_ms, searched, took, offsets)
    assert decode_cursor(encode_cursor(positions)) == positions


@given(st.text(max_size=50))
def test_broken_link_resets_the_position(text: str) -> None:
    assert isinstance(decode_cursor(text), PageCursor)


@pytest.mark.parametrize("text", ["0.-zz.0", "0.0.-zz", "-zz.0.0", f"0.{'z' * 400}.0"])
def test_link_with_invalid_numbers_resets_the_position(text: str) -> None:
    """A negative number held the broker in an endless loop; a huge one fits no float."""
    assert decode_cursor(text) == PageCursor()


def test_sizes_numbers_and_times_are_formatted_compactly() -> None:
    assert [size(each) for each in (0, 999, 1000, 1234567, 99_960_000, 5e12)] == [
        "0\u00a0B", "999\u00a0B", "1.0\u00a0KB", "1.2\u00a0MB", "100\u00a0MB", "5.0\u00a0TB",
    ]  # fmt: skip
    assert number(1234567) == "1\u202f234\u202f567"
    assert [format_duration(each) for each in (5, 5000, 200_000, 7_200_000)] == [
        "5\u00a0ms", "5\u00a0s", "3\u00a0min", "2\u00a0h",
    ]  # fmt: skip
    assert moment(1_797_528_600_123, 1_797_528_600_000) == "17:30:00.123"
    assert moment(0, 1_797_528_600_000) == "1970-01-01 00:00:00.000"
    assert moment(2**62).endswith("ms")
