"""Integers, durations and sizes."""

from contextlib import suppress

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

from streambus_client.errors import InputError
from streambus_client.inputs import options
from streambus_client.inputs.quantities import parse_duration_ms, parse_integer, parse_size


@pytest.mark.parametrize(
    ("parse", "value", "texts"),
    [
        (parse_duration_ms, 5_400_000, ["1h30m", "1.5h", "1 h 30 min", "90m", "PT1H30M", "5400S"]),
        (parse_duration_ms, 604_800_000, ["1w", "7D", " 7 days ", "P7D", "604_800_000"]),
        (parse_duration_ms, -1, ["-1", "-1ms", "\N{MINUS SIGN}1"]),
        (parse_size, 3 << 29, ["1.5GiB", "1536Mi", "1.5\N{NO-BREAK SPACE}gib", "1610612736B"]),
        (parse_size, 20_000_000, ["20MB", "20mb", "2e7", "0.02GB"]),
        (parse_size, 2**63 - 1, ["9223372036854775807"]),
        (parse_integer, 12, ["12", "+12", "012", "12.0", "\u0661\u0662"]),
        (options.seconds(), 90.0, ["90", 90.0, "1m30s", "9e1"]),
    ],
)
def test_equivalent_forms_give_one_value(parse, value, texts):
    assert [parse(text) for text in texts] == [value] * len(texts)


@pytest.mark.parametrize(
    ("parse", "text", "cause"),
    [
        (parse_duration_ms, "1M", "minutes or months"),
        (parse_duration_ms, "1y", "unknown unit"),
        (parse_duration_ms, "1h30", "not a duration"),
        (parse_duration_ms, "1,5h", "comma"),
        (parse_duration_ms, "0.5", "whole number"),
        (parse_duration_ms, "1us", "less than one"),
        (parse_duration_ms, "nan", "not a duration"),
        (parse_size, "10G", "10GiB .* or 10GB"),
        (parse_size, "inf", "not a size"),
        (parse_size, "", "not a size"),
        (parse_size, "1e999", "not a size"),
        (parse_integer, "1.000", "ambiguous"),
        (parse_integer, "²", "not an integer"),
        pytest.param(parse_integer, "9" * 5000, "longer than", id="long"),
    ],
)
def test_errors_name_cause(parse, text, cause):
    with pytest.raises(InputError, match=cause):
        parse(text)


@pytest.mark.parametrize("text", ["nan", "-1", "50ms"])
def test_seconds_below_the_minimum_are_usage_errors(text):
    with pytest.raises(typer.BadParameter):
        options.seconds(0.1)(text)


def test_infinite_seconds_are_years():
    assert options.seconds()("inf") == options.seconds()("1e99") > 1e8


@given(st.text("0123456789.,_-+ eEhmsMPTGiB²", max_size=12))
def test_any_text_gives_an_integer_or_an_input_error(text):
    for parse in (parse_duration_ms, parse_size, parse_integer):
        with suppress(InputError):
            assert type(parse(text)) is int
