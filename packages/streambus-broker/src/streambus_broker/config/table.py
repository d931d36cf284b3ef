"""A setting is a dataclass field that carries its range, unit, choices and help.

Rules:

- A settings class is a frozen dataclass; every field is made by `setting`.
- `check_settings` runs in ``__post_init__``, so every instance is valid.
- Only `parse_setting` converts text from a file, the environment or a flag to a typed value. Sizes
  and durations are read by ``streambus_client.inputs.quantities``.
- A wrong value gives a `SettingError` that names key, value, source and remedy.
"""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import TYPE_CHECKING, Any

from streambus_broker.config.listeners import LIST_SETTINGS, flatten
from streambus_broker.config.processes import as_text
from streambus_broker.errors import ConfigError, SettingError
from streambus_client.errors import InputError
from streambus_client.inputs.quantities import parse_duration_ms, parse_integer, parse_size
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
SECOND_MS = 1000
MINUTE_MS = 60 * SECOND_MS
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
INT32_MAX = 2**31 - 1
INT64_MAX = 2**63 - 1
KAFKA_PREFIX = "kafka."
"""The prefix of values that are stored only for Kafka clients to read back."""

_TRUE = frozenset({"true", "yes", "on", "1"})
_FALSE = frozenset({"false", "no", "off", "0"})


class SettingSpec(NamedTuple):
    """The properties of one setting beside its type and default.

    Attributes:
        help: One sentence for ``--help`` and the reference.
        minimum: Smallest allowed integer, inclusive; None if the setting is not an integer.
        maximum: Largest allowed integer, inclusive.
        choices: The allowed words; empty if any text is allowed.
        unlimited: True if -1 stands for "no limit" although it lies below ``minimum``.
        check: An additional validator for a string value. It returns the error message, or an empty
            string if the value is valid.
        level: The lowest cluster level at which every broker knows the setting.
    """

    help: str
    minimum: int | None = None
    maximum: int | None = None
    choices: tuple[str, ...] = ()
    unlimited: bool = False
    check: Callable[[str], str] | None = None
    level: int = 1


def setting(
    default: Any,
    help: str,  # noqa: A002 (a keyword that reads as what it is)
    *,
    minimum: int | None = None,
    maximum: int | None = None,
    choices: tuple[str, ...] = (),
    unlimited: bool = False,
    check: Callable[[str], str] | None = None,
    level: int = 1,
) -> Any:
    """Declare a setting: a dataclass field with its default, help text and allowed values."""
    spec = SettingSpec(help, minimum, maximum, choices, unlimited, check, level)
    return dataclasses.field(default=default, metadata={"facts": spec})


@cache
def settings_of(table: type) -> dict[str, tuple[type, Any, SettingSpec]]:
    """Map a dataclass's settings to their type, default and `SettingSpec`, in declaration order."""
    kinds = {"int": int, "bool": bool, "str": str}
    return {
        field.name: (kinds[str(field.type)], field.default, field.metadata["facts"])
        for field in dataclasses.fields(table)
    }


def parse_setting(table: type, key: str, value: object, source: str = "") -> int | bool | str:
    """Parse the user's input for ``key`` into a typed value.

    Args:
        table: The settings class.
        key: Name of the setting.
        value: An integer, a boolean or text; ``"16MiB"``, ``"7d"``, ``"on"`` are understood.
        source: Where the value came from, such as a file or a flag; shown in error messages.

    Raises:
        SettingError: The key is unknown, or the value has the wrong type, range or form.
    """
    known = settings_of(table)
    if key not in known:
        raise unknown_key_error(key, known, source)
    kind, _, spec = known[key]
    if kind is bool:
        parsed: int | bool | str = _parse_boolean(key, value, source)
    elif kind is int:
        parsed = _parse_integer(key, value, source)
    elif isinstance(value, str):
        parsed = _as_choice(value, spec.choices)
    else:
        raise SettingError(key, value, "is not a string", "write it as a quoted string", source)
    check_value(key, parsed, kind, spec, source)
    return parsed


def check_value(key: str, value: object, kind: type, facts: SettingSpec, source: str = "") -> None:
    """Check an already typed value against its range, choices and form.

    Raises:
        SettingError: The value is invalid.
    """
    if kind is int:
        if not isinstance(value, int) or isinstance(value, bool):
            raise SettingError(key, value, "is not an integer", _range_remedy(facts), source)
        if facts.unlimited and value == -1:
            return
        too_small = facts.minimum is not None and value < facts.minimum
        too_large = facts.maximum is not None and value > facts.maximum
        if too_small or too_large:
            raise SettingError(key, value, "is out of range", _range_remedy(facts), source)
    elif kind is bool:
        if not isinstance(value, bool):
            raise SettingError(key, value, "is neither true nor false", "use true or false", source)
    elif not isinstance(value, str):
        raise SettingError(key, value, "is not a string", "write it as a string", source)
    elif facts.choices and value not in facts.choices:
        remedy = f"choose one of {', '.join(filter(None, facts.choices))}"
        raise SettingError(key, value, "is not a known choice", remedy, source)
    elif facts.check is not None and (problem := facts.check(value)):
        raise SettingError(key, value, problem, f"expected: {facts.help}", source)


def check_settings(table: object) -> None:
    """Check every field of a settings object; for ``__post_init__``.

    Raises:
        ConfigError: One or more fields are wrong; all of them are listed.
    """
    problems = []
    table_class: type = type(table)
    for key, (kind, _, spec) in settings_of(table_class).items():
        try:
            check_value(key, getattr(table, key), kind, spec)
        except SettingError as problem:
            problems.append(problem)
    if problems:
        raise ConfigError(problems)


def parse_settings(
    table: type, values: Mapping[str, object], source: str = ""
) -> tuple[dict[str, int | bool | str], list[SettingError]]:
    """Parse many settings; return the valid values, and an error for each invalid one."""
    good: dict[str, int | bool | str] = {}
    problems = []
    for key, value in values.items():
        try:
            flat = flatten(value) if key in LIST_SETTINGS else value
            flat = as_text(flat) if key == "processes" else flat
            good[key] = parse_setting(table, key, flat, source)
        except SettingError as problem:
            problems.append(problem)
    return good, problems


def unknown_key_error(key: str, known: Iterable[str], source: str = "") -> SettingError:
    """Build the error for an unknown key, suggesting the closest known one."""
    names = list(known)
    near = closest_match(key.replace(".", "_").replace("-", "_"), names)
    remedy = f"did you mean {near}?" if near else f"known settings: {', '.join(names)}"
    return SettingError(key, None, "is not a known setting", remedy, source)


def closest_match(key: str, known: list[str], cutoff: float = 0.6) -> str:
    """Return the known name most similar to ``key``, or an empty string."""
    import difflib

    found = difflib.get_close_matches(key, known, n=1, cutoff=cutoff)
    return found[0] if found else ""


def _parse_boolean(key: str, value: object, source: str) -> bool:
    if isinstance(value, bool):
        return value
    word = str(value).strip().lower()
    if word in _TRUE:
        return True
    if word in _FALSE:
        return False
    raise SettingError(key, value, "is neither true nor false", "use true or false", source)


def _parse_integer(key: str, value: object, source: str) -> int:
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if not isinstance(value, str | float):
        raise SettingError(key, value, "is not an integer", "write digits", source)
    parse: Callable[[str], int] = parse_size if "bytes" in key else parse_integer
    if key.endswith("_ms") or "_ms_" in key:
        parse = parse_duration_ms
    try:
        return parse(str(value))
    except InputError as error:
        remedy = error.remedy or "write digits"
        raise SettingError(key, value, error.reason, remedy, source) from error


def _as_choice(text: str, choices: tuple[str, ...]) -> str:
    """Find the choice that differs from the text only in case, spaces or the order of its parts."""
    parts = {part.strip() for part in text.lower().split(",")}
    return next((each for each in choices if set(each.split(",")) == parts), text)


def _range_remedy(facts: SettingSpec) -> str:
    low = "…" if facts.minimum is None else str(facts.minimum)
    high = "…" if facts.maximum is None else str(facts.maximum)
    return f"use {low} to {high}" + (", or -1 for no limit" if facts.unlimited else "")


def format_setting(value: int | bool | str) -> str:
    """Write a value as text that `parse_setting` reads back."""
    return str(value).lower() if isinstance(value, bool) else str(value)
