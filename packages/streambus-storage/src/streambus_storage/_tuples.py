"""A replacement for `typing.NamedTuple` whose subclasses are faster to define at import time.

The standard class compiles each subclass's constructor and field annotations, which took a fifth of
a broker's start-up time. This replacement compiles one constructor for each number of fields, and
renames its parameters. Type checkers see the standard class, and a test checks that both behave
alike.

The protocol and the storage engine may not import each other, so each has this file. A test keeps
the two copies equal.
"""

from __future__ import annotations

from collections import namedtuple
from functools import cache
from types import FunctionType
from typing import TYPE_CHECKING, Any

__all__ = ["NamedTuple"]


@cache
def _template(count: int) -> Any:
    """A standard named tuple with ``count`` fields, whose constructor and getters are reused."""
    return namedtuple("Template", [f"field{index}" for index in range(count)])


def _constructor(name: str, fields: tuple[str, ...], defaults: tuple[Any, ...]) -> FunctionType:
    template = _template(len(fields)).__new__
    code = template.__code__.replace(co_varnames=("_cls", *fields), co_qualname=f"{name}.__new__")
    return FunctionType(code, template.__globals__, "__new__", defaults or None)


def _replace(self: Any, /, **changes: Any) -> Any:
    """Return a copy in which the named fields have new values."""
    changed = tuple.__new__(type(self), map(changes.pop, self._fields, self))
    if changes:
        raise TypeError(f"{type(self).__name__} has no field {', '.join(changes)}")
    return changed


def _asdict(self: Any) -> dict[str, Any]:
    """Return the values by the names of their fields."""
    return dict(zip(self._fields, self, strict=True))


def _repr(self: Any) -> str:
    values = ", ".join(f"{name}={value!r}" for name, value in _asdict(self).items())
    return f"{type(self).__name__}({values})"


_COMMON_MEMBERS = {
    "__slots__": (),
    "__repr__": _repr,
    "__getnewargs__": _template(0).__getnewargs__,
    "__replace__": _replace,
    "_replace": _replace,
    "_asdict": _asdict,
}


class _NamedTupleMeta(type):
    """The metaclass that turns a `NamedTuple` declaration into a plain subclass of `tuple`."""

    def __new__(cls, name: str, bases: tuple[type, ...], body: dict[str, Any]) -> Any:
        if not bases:
            return super().__new__(cls, name, bases, body)
        if len(bases) > 1 or "__new__" in body:
            raise TypeError(f"{name}: a NamedTuple may have neither other bases nor a constructor")
        tuple_class: Any = type(name, (tuple,), _COMMON_MEMBERS | body)
        fields = tuple(tuple_class.__annotations__)
        defaults = {field: body[field] for field in fields if field in body}
        if tuple(defaults) != fields[len(fields) - len(defaults) :]:
            raise TypeError(f"{name}: fields with a default must come last")
        template = vars(_template(len(fields)))
        for field, getter in zip(fields, template["_fields"], strict=True):
            setattr(tuple_class, field, template[getter])
        tuple_class.__new__ = staticmethod(_constructor(name, fields, tuple(defaults.values())))
        tuple_class._make = template["_make"]
        tuple_class._fields = fields
        tuple_class.__match_args__ = fields  # type: ignore[misc]  # mypy takes it for a constant
        tuple_class._field_defaults = defaults
        return tuple_class


if TYPE_CHECKING:
    from typing import NamedTuple
else:

    class NamedTuple(metaclass=_NamedTupleMeta):
        """The base of every message: `typing.NamedTuple` without generics, and quick to import.

        A subclass is a plain `tuple` with a named field for each annotation. It has `_fields`,
        `_field_defaults`, `_make`, `_replace` and `_asdict`.

        Raises:
            TypeError: A field without a default follows one with a default, or the class has
                another base or a constructor (on declaring).
        """
