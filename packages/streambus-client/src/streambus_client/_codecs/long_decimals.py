"""Keeps the digits of a ``Decimal`` that arrives as a JSON number, as Spark and Flink write it.

pydantic reads such a number through a float, but reads a string exactly. Quoting it costs forty
times as much as decoding, so a scan of the bytes first looks for a number that needs it.
"""

from __future__ import annotations

import json
import re
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, get_origin

from streambus_client._codecs.annotations import has_attributes, members_of, types_at, types_in
from streambus_client._codecs.models import uses_pydantic
from streambus_client._logs import warn_later
from streambus_client.inputs.exact_json import Digits, dump_json, parse_fraction
from streambus_client.inputs.numbers import DOUBLE_DIGITS, prints_as

if TYPE_CHECKING:
    from collections.abc import Callable

_ROUNDED = (
    "%r has read a JSON number through a float, which rounded its digits; declare the field as a"
    " plain Decimal whose validators accept a string, or send the number as a string"
)
_REFUSALS = (ValueError, TypeError, AttributeError)
_DEPTH_MAX = 32  # a validator may attach objects that refer to each other
_AS_ZEROS = bytes.maketrans(b"123456789.", b"0" * 10)
_LONG = b"0" * (DOUBLE_DIGITS + 1)
_FRACTION = rb"\d++(?=[.eE])(?:\.\d+)?(?:[eE][-+]?\d{1,9})?"
_FRACTION_OR_RUN = re.compile(rb'(?<!")(?<!"-)(%b)|[\d.]+' % _FRACTION)  # not after a quote
_parse = json.JSONDecoder(parse_float=parse_fraction).decode


def keeping_digits(from_json: Callable[[bytes], Any], annotation: Any) -> Callable[[bytes], Any]:
    """Return a type's decoding function, wrapped if it would round a ``Decimal``."""
    if not (uses_pydantic(annotation) and any(each is Decimal for each in types_in(annotation))):
        return from_json

    has_warned = False

    def decode(given: bytes | str) -> Any:
        data = given.encode() if isinstance(given, str) else given
        zeros = data.translate(_AS_ZEROS)
        if zeros.find(_LONG) >= 0 and (numbers := _rounded_numbers(data, zeros)):
            return decode_long(data, numbers)
        return from_json(data)

    def decode_long(data: bytes, numbers: list[str]) -> Any:
        nonlocal has_warned
        # C prints the double 0.1 as 0.10000000000000001, which decimal_places=2 refuses.
        inexact = [each for each in numbers if not prints_as(float(each), each)]
        try:
            value = from_json(_with_quotes(data, annotation))
        except _REFUSALS:
            if inexact and accepts(_with_quotes(data, annotation, _shortest)):
                raise  # the model takes strings, so it has refused these digits
            value = from_json(data)  # a validator may expect a number
            is_rounded = bool(inexact)
        else:
            rounded = {Decimal(_shortest(each)) for each in inexact}
            is_rounded = not has_warned and _holds_decimal(value, rounded)
        if is_rounded and not has_warned:
            has_warned = True
            warn_later(_ROUNDED, annotation)
        return value

    def accepts(data: bytes) -> bool:
        try:
            from_json(data)
        except _REFUSALS:
            return False
        return True

    return decode


def _holds_decimal(value: Any, wanted: set[Decimal], depth: int = 0) -> bool:
    """Whether a decoded value, or any part of it, is one of these decimals."""
    if isinstance(value, Decimal):
        return value.is_finite() and value in wanted
    if not wanted or depth > _DEPTH_MAX or isinstance(value, type | Enum):
        return False
    parts = getattr(value, "__dict__", value)
    if isinstance(parts, dict):
        parts = parts.values()
    elif not isinstance(parts, list | tuple | set | frozenset):
        return False
    return any(_holds_decimal(each, wanted, depth + 1) for each in parts)


def _rounded_numbers(data: bytes, zeros: bytes) -> list[str]:
    """The numbers that a float would round. Some may be part of a string."""
    numbers, start = [], zeros.find(_LONG)
    while start >= 0 and (found := _FRACTION_OR_RUN.match(data, start)):
        if found[1] and _is_rounded(text := found[1].decode()):
            numbers.append(text)
        start = zeros.find(_LONG, found.end())
    return numbers


def _shortest(text: str) -> str:
    """The digits that are left of a number in a float."""
    return repr(float(text))


def _is_rounded(text: str) -> bool:
    shortest = _shortest(text)
    return shortest != text and Decimal(shortest) != Decimal(text)


def _with_quotes(data: bytes, annotation: Any, spell: Callable[[str], str] = str) -> bytes:
    """Quote the numbers that a float would round, where only a ``Decimal`` can take them."""
    try:
        value = _parse(data.decode())
        quoted = _quoted(value, [annotation], spell)
        return data if quoted == value else dump_json(quoted).encode()
    except ValueError, ArithmeticError, RecursionError:  # pydantic reports invalid input
        return data


def _quoted(value: Any, annotations: list[Any], spell: Callable[[str], str]) -> Any:
    """Convert a part of a document, which has one of these types; ``spell`` writes each string."""
    if not isinstance(value, dict | list | Digits):
        return value
    members = [each for annotation in annotations for each, _ in members_of(annotation)]
    if isinstance(value, Digits):
        is_decimal = {each for each in members if _may_take_fractions(each)} == {Decimal}
        return spell(value.text) if is_decimal and _is_rounded(value.text) else value
    steps = value if isinstance(value, dict) else range(len(value))
    parts = {
        step: _quoted(
            value[step], [inner for each in members for inner in types_at(each, step)], spell
        )
        for step in steps
    }
    return parts if isinstance(value, dict) else list(parts.values())


def _may_take_fractions(cls: Any) -> bool:
    """Whether a union's member may accept a fraction, with or without quotes."""
    return not (cls in (bool, int) or get_origin(cls) or has_attributes(cls))
