"""CSV input is split into the rows that the csv module reads."""

import csv
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streambus_client._cli._csv_rows import QuoteError, RowSplitter, split_row
from streambus_client._cli._lines import LINE_BYTES_MAX


def rows_of(data, *, step=1 << 20, separator=None):
    splitter = RowSplitter(separator)
    batches = [splitter.feed(data[at : at + step]) for at in range(0, len(data), step)]
    batches += splitter.end()
    return [pair for each in batches for pair in zip(each.numbers, each.texts, strict=True)]


@given(
    table=st.lists(st.lists(st.text('a"\r\n \0ä', max_size=5), min_size=1, max_size=3), max_size=5),
    delimiter=st.sampled_from(",;\t|"),
    ending=st.sampled_from(["\n", "\r\n", "\r"]),
    step=st.integers(1, 30),
)
def test_rows_round_trip(table, delimiter, ending, step):
    written = []
    for row in table:
        text = io.StringIO()
        csv.writer(text, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerow(row)
        written.append(text.getvalue().removesuffix("\r\n").encode())
    data = b"".join(row + ending.encode() for row in written)
    assert [row for _, row in rows_of(data, step=step)] == written


@pytest.mark.parametrize(
    ("data", "rows"),
    [
        (b'1,24" tv\n2,x\n3,27" tv\n', [(1, b'1,24" tv'), (2, b"2,x"), (3, b'3,27" tv')]),
        (b'1, "a\r\nb" ,c\r\n2,end', [(1, b'1, "a\r\nb" ,c'), (3, b"2,end")]),
        (b'id,n\n1,a|"b\n2,c"\n', [(1, b"id,n"), (2, b'1,a|"b'), (3, b'2,c"')]),
        (b'a, b\nx;y\n1,5;"c\nd"\n', [(1, b"a, b"), (2, b"x;y"), (3, b'1,5;"c\nd"')]),
        (b'"a,b";"c\nd"\n', [(1, b'"a,b";"c\nd"')]),
        (b'sep=;\n1,5;"c\nd"\n', [(2, b'1,5;"c\nd"')]),
        (b'1,"a" b\n', [(1, b'1,"a" b')]),
        (b"sep=;\r\na;\xe4\r\n\r\n\r\nb;2\r\n", [(2, b"a;\xe4"), (5, b"b;2")]),
    ],
)
@pytest.mark.parametrize("step", [1, 100])
def test_rows_have_the_number_of_their_first_line(data, rows, step):
    assert rows_of(data, step=step) == rows


def test_a_row_whose_end_depends_on_the_delimiter_is_refused():
    with pytest.raises(QuoteError, match="may be ',' or ';'"):
        rows_of(b'1,a;"b\n2,c"\n')


def test_a_quote_opens_a_field_after_the_key_separator():
    assert rows_of(b'k::"a\nb"\n', separator=b"::") == [(1, b'k::"a\nb"')]


def test_a_field_may_exceed_the_default_limit_of_the_csv_module():
    row = b'1,"' + b"x" * 500_000 + b'\ny"'
    assert rows_of(row + b"\n") == [(1, row)]


@pytest.mark.parametrize("rest", [b'2,"open\n3,x\n', b'2,"open', b'2,"24 tv\n3,x\n4,"27 tv\n'])
def test_a_stray_quote_is_refused_after_the_rows_before_it(rest):
    splitter = RowSplitter()
    assert splitter.feed(b"1,ok\n" + rest).texts == [b"1,ok"]
    with pytest.raises(QuoteError) as caught:
        splitter.end()
    assert caught.value.number == 2


def test_an_open_quote_is_refused_at_the_size_limit():
    splitter = RowSplitter()
    splitter.feed(b'"' + (b"x" * (LINE_BYTES_MAX // 4) + b"\n") * 5)
    with pytest.raises(QuoteError):
        splitter.check()


@pytest.mark.parametrize(
    ("row", "parts"),
    [
        (b'a,"b",c', (b"a", b",", b'"b",c')),
        (b'"a, ""b""\n",c', (b'a, "b"\n', b",", b"c")),
        (b'"",c', (b"", b",", b"c")),
        (b'"a,b"', (b'"a,b"', b"", b"")),
    ],
)
def test_the_key_is_the_first_field(row, parts):
    assert split_row(row, b",") == parts
