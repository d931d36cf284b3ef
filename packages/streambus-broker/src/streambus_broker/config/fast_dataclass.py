"""A replacement for `dataclasses.dataclass` that compiles less code at import time.

The standard decorator compiles up to six methods for each class, which took 6% of a broker's
start-up time. This one compiles no ``__repr__``, ``__eq__`` or ``__hash__``, and classes with
plain fields share one compiled constructor for each number of fields. The result is a dataclass.
Type checkers see the standard decorator, and a test checks that both behave alike.
"""

from __future__ import annotations

import dataclasses
from dataclasses import MISSING, Field
from functools import cache, partial
from operator import attrgetter
from reprlib import recursive_repr
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["dataclass"]


@cache
def _template(count: int) -> CodeType:
    """The code of a constructor that stores ``count`` arguments."""
    names = [f"field{index}" for index in range(count)]
    body = "".join(f"    self.{name} = {name}\n" for name in names) or "    pass\n"
    module = compile(f"def __init__(self, {', '.join(names)}):\n{body}", "<string>", "exec")
    return next(each for each in module.co_consts if isinstance(each, CodeType))


def _has_plain_fields(cls: type) -> bool:
    """Whether the class's constructor only stores its positional arguments."""
    body = vars(cls)
    if cls.__bases__ != (object,) or "__init__" in body or "__post_init__" in body:
        return False
    hints = str(cls.__annotations__)
    if "InitVar" in hints or "KW_ONLY" in hints or "self" in cls.__annotations__:
        return False
    declared = (each for each in body.values() if isinstance(each, Field))
    return all(
        each.init and each.default_factory is MISSING and each.kw_only is not True
        for each in declared
    )


def _constructor(cls: type) -> FunctionType:
    fields = dataclasses.fields(cls)
    names = tuple(each.name for each in fields)
    defaults = tuple(each.default for each in fields if each.default is not MISSING)
    if any(each.default is MISSING for each in fields[len(fields) - len(defaults) :]):
        raise TypeError(f"{cls.__name__}: fields with a default must come last")
    code = _template(len(names)).replace(
        co_varnames=("self", *names), co_names=names, co_qualname=f"{cls.__qualname__}.__init__"
    )
    return FunctionType(code, {}, "__init__", defaults or None)


@recursive_repr()
def _repr(self: Any) -> str:
    shown = (each.name for each in dataclasses.fields(self) if each.repr)
    values = ", ".join(f"{name}={getattr(self, name)!r}" for name in shown)
    return f"{type(self).__qualname__}({values})"


def _getter(names: list[str]) -> Callable[[Any], tuple[Any, ...]]:
    """A function that returns the named attributes as a tuple."""
    if len(names) > 1:
        return attrgetter(*names)
    return lambda instance: tuple(getattr(instance, name) for name in names)


def _add_comparison(cls: Any, *, is_frozen: bool) -> None:
    fields = dataclasses.fields(cls)
    compared = _getter([each.name for each in fields if each.compare])
    hashed = _getter([f.name for f in fields if (f.compare if f.hash is None else f.hash)])

    def equals(self: object, other: object) -> Any:
        if other.__class__ is not self.__class__:
            return NotImplemented
        return compared(self) == compared(other)

    def hash_of(self: object) -> int:
        return hash(hashed(self))

    if vars(cls).get("__hash__") is None:
        cls.__hash__ = hash_of if is_frozen else None
    if "__eq__" not in vars(cls):
        cls.__eq__ = equals


def _dataclass(
    cls: Any = None,
    /,
    *,
    repr: bool = True,  # noqa: A002 - the standard decorator's name
    eq: bool = True,
    frozen: bool = False,
    kw_only: bool = False,
    slots: bool = False,
) -> Any:
    options = {"frozen": frozen, "kw_only": kw_only, "slots": slots}
    if cls is None:
        return partial(_dataclass, repr=repr, eq=eq, **options)
    is_plain = not frozen and not kw_only and _has_plain_fields(cls)
    record: Any = dataclasses.dataclass(init=not is_plain, repr=False, eq=False, **options)(cls)
    if is_plain:
        record.__init__ = _constructor(record)
    if repr and "__repr__" not in vars(record):
        record.__repr__ = _repr
    if eq:
        _add_comparison(record, is_frozen=frozen)
    return record


if TYPE_CHECKING:
    from dataclasses import dataclass
else:
    dataclass = _dataclass
