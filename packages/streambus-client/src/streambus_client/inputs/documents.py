"""JSON, JSON lines and TOML, with a limit on their nesting depth."""

from __future__ import annotations

import json
import math
import re
from typing import Any, NoReturn

from streambus_client.errors import InputError
from streambus_client.inputs.exact_json import Digits, parse_fraction

DEPTH_MAX = 100
_TOO_DEEP = f"is nested more than {DEPTH_MAX} levels deep"
_LONG_DOTTED_KEY = rf"""(?:\.[ \t]*+(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+){{{DEPTH_MAX}}}"""


def parse_json(text: str, source: str) -> Any:
    """Parse one JSON value.

    Args:
        text: The decoded document.
        source: The document's name, for error messages.

    Raises:
        InputError: The text is not JSON, repeats a name in an object, or is nested too deeply.
    """
    values = parse_json_values(text, source)
    if len(values) != 1:
        raise InputError(source, "has more than one JSON value" if values else "is empty")
    return values[0]


def parse_json_values(text: str, source: str, *, exact: bool = False) -> list[Any]:
    """Parse a sequence of JSON values: JSON lines, also indented or with blank lines between.

    With ``exact``, fractions keep their digits for ``dump_json``; overflow is an error.

    Raises:
        InputError: As for `parse_json`.
    """
    values, position, decoder = [], 0, _EXACT_DECODER if exact else _DECODER
    try:
        while start := _VALUE_START.search(text, position):
            value, position = decoder.raw_decode(text, start.start())
            values.append(value)
    except RecursionError:
        raise InputError(source, _TOO_DEEP) from None
    except json.JSONDecodeError as error:
        line = f"line {error.lineno}, " if "\n" in text else ""
        problem = f"is not JSON: {error.msg} ({line}column {error.colno})"
        raise InputError(source, problem) from None
    except ValueError as error:
        raise InputError(source, f"is not valid JSON: {error}") from None
    if text.count("[") + text.count("{") > DEPTH_MAX:
        for value in values:
            check_depth(value, source)
    return values


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Parse a TOML document.

    Raises:
        InputError: The text is not TOML, or is nested too deeply.
    """
    import tomllib

    if re.search(_LONG_DOTTED_KEY, text):  # tomllib needs quadratic time and memory for these
        raise InputError(source, _TOO_DEEP)
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise InputError(source, _TOO_DEEP) from None
    except ValueError as error:
        raise InputError(source, f"is not TOML: {error}") from None
    check_depth(document, source)
    return document


def check_depth(document: object, source: str) -> None:
    """Refuse a parsed document that later code could not process recursively.

    Raises:
        InputError: Its lists and mappings are nested more than `DEPTH_MAX` levels deep.
    """
    level = [document]
    for _ in range(DEPTH_MAX + 1):
        # Deduplicate by identity, because YAML aliases can repeat a node exponentially often.
        containers = {id(each): each for each in level if isinstance(each, list | dict)}
        if not containers:
            return
        level = [
            child
            for each in containers.values()
            for child in (each.values() if isinstance(each, dict) else each)
        ]
    raise InputError(source, _TOO_DEEP)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        for name, value in pairs:
            if found[name] != value:
                raise ValueError(f"{name!r:.60} appears twice in one object, with different values")
    return found


def _constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")


def _fraction(text: str) -> float | Digits:
    if math.isinf(float(text)):
        raise ValueError(f"{text:.60} is out of range")
    return parse_fraction(text)


_VALUE_START = re.compile(r"[^ \t\r\n\ufeff]")  # concatenated files have a byte order mark each
_DECODER = json.JSONDecoder(object_pairs_hook=_object, parse_constant=_constant)
_EXACT_DECODER = json.JSONDecoder(
    object_pairs_hook=_object, parse_constant=_constant, parse_float=_fraction
)
