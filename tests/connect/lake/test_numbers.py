"""Exact data frames and sinks agree on the numbers that a type holds, and round no others."""

from decimal import Decimal

import pytest

from streambus_client._frames.json_values import parse_many, parse_one
from streambus_client._frames.shapes import to_array
from streambus_connect.errors import InvalidRecordError
from tests.connect.lake.test_columns import column

HELD = """1 -0.0 1.10 1e2 1E+308 5e-324 0.30000000000000004 0.10000000000000001 9007199254740991
    1.0000000000000000000000 3.3333333333333334e-08"""
ROUNDED = """1234567890.123456789012 9007199254740993 9007199254740993.0 1e400 -1e-400 3e-324
    0.30000000000000005 9.000000000000001 18446744073709551615"""


def frame(*texts):
    values = [b'{"a":[%b]}' % each.encode() for each in texts]
    rows = parse_many(values, to_array([parse_one(values[0])], {}, exact=True)[1], exact=True)
    is_fast = rows is not None
    rows = rows if is_fast else to_array(list(map(parse_one, values)), {}, exact=True)[0]
    return rows.field("a").flatten().to_pylist()


@pytest.mark.parametrize("text", HELD.split())
def test_number_that_a_double_holds_is_a_double(text):
    assert frame("0.5", text) == column("0.5", text) == [0.5, float(text)]


@pytest.mark.parametrize("text", ROUNDED.split())
def test_other_number_is_text_in_a_frame_and_needs_a_declared_type_in_a_sink(text):
    assert frame("0.5", text) == ["0.5", text]
    with pytest.raises(InvalidRecordError, match='declare it as "text"'):
        column("0.5", text)


@pytest.mark.parametrize("number", [-(2**63), 2**53 + 1, 2**63, 2**64 - 1, 10**38 - 1])
def test_integer_keeps_its_digits(number):
    assert list(map(Decimal, frame("1", str(number)))) == column("1", str(number)) == [1, number]
