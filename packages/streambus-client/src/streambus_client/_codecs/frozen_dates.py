"""msgspec hooks for freezegun, which replaces ``date`` and ``datetime`` with subclasses.

msgspec accepts only the exact classes, in values and in annotations.
"""

from __future__ import annotations

import datetime as dt
from typing import Any


def unfrozen(cls: Any) -> Any:
    """The class that a class of freezegun replaces; any other class is returned unchanged."""
    return cls.__base__ if getattr(cls, "__module__", "") == "freezegun.api" else cls


def encode_hook(value: Any) -> Any:
    """Convert a value to the class that freezegun has replaced."""
    cls = unfrozen(type(value))
    if cls is type(value):
        raise TypeError(f"Encoding objects of type {cls.__name__} is unsupported")
    if isinstance(value, dt.datetime):
        return cls.combine(value, value.timetz())
    return cls.fromordinal(value.toordinal())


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
