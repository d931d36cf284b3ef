"""msgspec hooks for subclasses of built-in types, since msgspec accepts only the exact classes.

Values may be subclasses, such as Django's ``SafeString`` or ``numpy.float64``. Under freezegun,
``date`` and ``datetime`` are subclasses in annotations too.
"""

from __future__ import annotations

import datetime as dt
from typing import Any

_TO_BASE: dict[type, Any] = {
    str: str.__str__,
    float: float.__float__,
    int: int.__int__,
    bytes: bytes.__bytes__,
}


def unfrozen(cls: Any) -> Any:
    """The class that a class of freezegun replaces; any other class is returned unchanged."""
    return cls.__base__ if getattr(cls, "__module__", "") == "freezegun.api" else cls


def encode_hook(value: Any) -> Any:
    """Convert a value to its built-in base class. The round trip checks that it stays equal."""
    for base, convert in _TO_BASE.items():
        if issubclass(type(value), base):
            return convert(value)
    if isinstance(value, dt.datetime):
        return unfrozen(dt.datetime).combine(value, value.timetz())
    if isinstance(value, dt.date):
        return unfrozen(dt.date).fromordinal(value.toordinal())
    name = type(value).__name__
    raise TypeError(f"objects of type {name} are unsupported; convert them to the declared type")


def decode_hook(cls: Any, datum: Any) -> Any:
    """Read a field whose annotation was evaluated in frozen time; msgspec refuses other results."""
    import msgspec

    return datum if unfrozen(cls) is cls else msgspec.convert(datum, unfrozen(cls))


def schema_hook(cls: Any) -> dict[str, Any]:
    """Describe a date or a datetime as msgspec does outside frozen time."""
    if unfrozen(cls) is unfrozen(dt.datetime):
        return {"type": "string"}
    if unfrozen(cls) is unfrozen(dt.date):
        return {"type": "string", "format": "date"}
    raise NotImplementedError
