"""Backward compatibility for programs that use the status types as dataclasses."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

_Tuple = TypeVar("_Tuple", bound=type[tuple[Any, ...]])


def dataclass_compatible(kind: _Tuple) -> _Tuple:
    """Let ``dataclasses.asdict``, ``astuple``, ``fields`` and ``replace`` accept a named tuple."""
    fields = list(kind.__annotations__.items())
    body = {"__doc__": kind.__name__}  # generating a docstring takes milliseconds
    model = dataclasses.make_dataclass(
        kind.__name__, fields, namespace=body, init=False, repr=False, eq=False
    )
    for name in ("__dataclass_fields__", "__dataclass_params__"):
        setattr(kind, name, getattr(model, name))
    return kind


def default_entries_unreadable(kind: Any) -> None:
    """Make the ``entries_unreadable`` field of `ServerMetrics` optional, with a default of 0."""
    name, build = "entries_unreadable", kind.__new__
    position = kind._fields.index(name)

    def new(cls: type, *values: Any, **named: Any) -> Any:
        if name not in named and len(values) + len(named) < len(kind._fields):
            if len(values) < position:
                named[name] = 0
            else:
                values = (*values[:position], 0, *values[position:])
        return build(cls, *values, **named)

    kind.__new__ = staticmethod(new)
