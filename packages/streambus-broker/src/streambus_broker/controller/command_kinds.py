"""How a class becomes a command of the metadata log, with a number and a level."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, TypeVar, dataclass_transform

if TYPE_CHECKING:
    from collections.abc import Callable

_CommandT = TypeVar("_CommandT")
KINDS: dict[int, type[Any]] = {}
LEVEL_OF: dict[type[Any], int] = {}
LATER_FIELDS: dict[type[Any], tuple[Any, ...]] = {}
"""The fields of each command that a later level brought; the last ones of it."""


def level_of_field(command: type[Any], name: str) -> int:
    """The level that brought one of a command's later fields."""
    [level] = (each.metadata["level"] for each in LATER_FIELDS[command] if each.name == name)
    return int(level)


def row_of(command: Any) -> list[Any]:
    """The values of a command's fields, in their order."""
    return [getattr(command, name) for name in command.__slots__]


def _equals(one: Any, other: Any) -> bool:
    return type(one) is type(other) and row_of(one) == row_of(other)


def _hash(command: Any) -> int:
    return hash((type(command), *row_of(command)))


def _show(command: Any) -> str:
    shown = (each.name for each in fields(command) if each.repr)
    facts = ", ".join(f"{name}={getattr(command, name)!r}" for name in shown)
    return f"{type(command).__name__}({facts})"


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def kind(number: int, *, level: int = 1) -> Callable[[type[_CommandT]], type[_CommandT]]:
    """Make a class a command: an immutable record with this number in the log.

    The type checker keeps it immutable. `dataclass` would write six methods for each class, and all
    commands together would take a twentieth of a broker's start. So the commands share these
    methods.

    Args:
        number: The number that identifies this kind of command.
        level: The level of the cluster that it needs.
    """

    def register(command: type[_CommandT]) -> type[_CommandT]:
        assert number not in KINDS, f"kind {number} is taken"
        record = dataclass(slots=True, eq=False, repr=False)(command)
        for name, method in (("__eq__", _equals), ("__hash__", _hash), ("__repr__", _show)):
            setattr(record, name, method)
        KINDS[number] = record
        LEVEL_OF[record] = level
        known: Any = record
        LATER_FIELDS[record] = tuple(each for each in fields(known) if "level" in each.metadata)
        return record

    return register
