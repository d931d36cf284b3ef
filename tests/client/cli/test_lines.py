"""Lines in and out, byte for byte."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_client import Record
from streambus_client._cli._lines import (
    Format,
    Lines,
    LineSplitter,
    LineWriter,
    split_keys,
)
from streambus_client._cli._options import unescape


@given(
    pieces=st.lists(
        st.sampled_from([b"a", b";", b"--", b"-", b"\n", b"x\xff\0", b""]), max_size=60
    ),
    cuts=st.lists(st.integers(0, 120), max_size=6),
    delimiter=st.sampled_from([b"\n", b";", b"--", b"-;-"]),
)
def test_split_lines_round_trip_exactly(
    pieces: list[bytes], cuts: list[int], delimiter: bytes
) -> None:
    data = b"".join(pieces)
    edges = sorted({0, len(data), *(min(cut, len(data)) for cut in cuts)})
    splitter = LineSplitter(delimiter)
    lines: list[bytes] = []
    numbers: list[int] = []
    for start, stop in itertools.pairwise(edges):
        found = splitter.feed(data[start:stop])
        lines += found.texts
        numbers += found.numbers
    open_ended = [False] * len(lines)
    last = splitter.finish()
    lines += last.texts
    numbers += last.numbers
    open_ended += [True] * len(last.texts)
    assert numbers == list(range(1, len(lines) + 1))
    writer = LineWriter(delimiter)
    middle = len(lines) // 2
    written = b""
    for part in (slice(0, middle), slice(middle, None)):
        if lines[part]:
            written += writer.values(("t", 0), lines[part], open_ended[part])
    assert written == data
    assert delimiter.join([*lines, *([] if last.texts else [b""])]) == data


def test_newline_separates_unterminated_line_from_next_partition() -> None:
    writer = LineWriter()
    assert writer.values(("t", 0), [b"a"], [True]) == b"a"
    assert writer.values(("t", 1), [b"b"], []) == b"\nb\n"
    assert writer.values(("t", 1), [b"c"], [True]) == b"c"
    assert writer.values(("t", 1), [b"d"], []) == b"d\n"


def test_null_value_is_written_as_configured() -> None:
    assert LineWriter().values(("t", 0), [None, b"x"], []) == b"\nx\n"
    assert LineWriter(b";", b"NULL").values(("t", 0), [None, b""], []) == b"NULL;;"


def test_oversized_line_is_skipped_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    from streambus_client._cli import _lines

    monkeypatch.setattr(_lines, "LINE_BYTES_MAX", 10)
    splitter = LineSplitter(b"--")
    assert splitter.feed(b"a--12345").texts == [b"a"]
    assert splitter.feed(b"678901").texts == []
    assert splitter.feed(b"2" * 100 + b"-").texts == [], "it is not kept in memory"
    found = splitter.feed(b"-b--c--")
    assert (list(found.numbers), found.texts, found.too_long) == ([3, 4], [b"b", b"c"], (2,))
    splitter.feed(b"x" * 11)
    assert splitter.finish() == Lines((), [], (5,))


def test_keys_are_cut_at_the_first_separator() -> None:
    keys, values = split_keys([b"k:v:w", b"none", b":empty"], b":")
    assert keys == [b"k", None, b""]
    assert values == [b"v:w", b"none", b"empty"]


def test_format_fields_and_escapes() -> None:
    record = Record("t", 2, 7, 1234, b"k\xff", None, (("h", b"1"), ("g", None)))
    template = Format(unescape(r"%t[%p]@%o %T %k=%v %h 100%%\n\x00\\n"))
    assert template.write(record) == b"t[2]@7 1234 k\xff= h=1,g 100%\n\0\\n"
    assert Format(b"%K %S %s", b"NULL").write(record) == b"2 -1 NULL"
    with pytest.raises(ValueError, match="%z"):
        Format(b"%z")
    with pytest.raises(ValueError, match="%"):
        Format(b"%")
