"""The protocol's `NamedTuple` behaves as the standard one does."""

from __future__ import annotations

import copy
import inspect
import pickle
import sys
import typing
from typing import TYPE_CHECKING, Any

import pytest

import streambus_protocol._tuples
import streambus_storage._tuples
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable


class Ours(NamedTuple):
    """A point."""

    x: int
    y: int = 2
    name: str | None = None

    def moved(self) -> Any:
        return self._replace(x=self.x + 1)


class Standard(typing.NamedTuple):
    """A point."""

    x: int
    y: int = 2
    name: str | None = None

    def moved(self) -> Any:
        return self._replace(x=self.x + 1)


USES: dict[str, Callable[[Any], Any]] = {
    "by position": lambda kind: kind(1, 3, "a"),
    "by name": lambda kind: kind(name="a", x=1),
    "fields": lambda kind: (kind(1).x, kind(1).y, kind(1).name),
    "too few": lambda kind: kind(y=1),
    "too many": lambda kind: kind(1, 2, "a", 4),
    "unknown name": lambda kind: kind(1, z=1),
    "twice": lambda kind: kind(1, x=1),
    "set a field": lambda kind: setattr(kind(1), "x", 2),
    "set something else": lambda kind: setattr(kind(1), "z", 2),
    "method": lambda kind: kind(1).moved(),
    "make": lambda kind: kind._make([1, 2, "a"]),
    "make of too few": lambda kind: kind._make([1]),
    "as dict": lambda kind: kind(1)._asdict(),
    "pickle": lambda kind: pickle.loads(pickle.dumps(kind(1))),
    "copy": lambda kind: copy.deepcopy(kind(1)),
    "hash": lambda kind: hash(kind(1, 2, "a")),
    "size": lambda kind: sys.getsizeof(kind(1)),
    "class": lambda kind: (type(kind), kind.__bases__, kind.__doc__, kind.__module__),
    "declaration": lambda kind: (kind._fields, kind._field_defaults, kind.__match_args__),
    "hints": typing.get_type_hints,
    "signature": lambda kind: [
        (each.name, each.default) for each in inspect.signature(kind).parameters.values()
    ],
}


def _outcome(use: Callable[[Any], Any], kind: type) -> str:
    try:
        outcome = repr(use(kind))
    except (TypeError, AttributeError) as error:
        outcome = repr(error)
    return outcome.replace(kind.__name__, "Point")


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_behaviour_matches_standard_named_tuple(use: Callable[[Any], Any]) -> None:
    assert _outcome(use, Ours) == _outcome(use, Standard)


def test_replacing_an_unknown_field_is_an_error() -> None:
    with pytest.raises(TypeError, match="Ours has no field z"):
        Ours(1)._replace(z=1)  # type: ignore[call-arg]  # the mistake under test


def test_another_base_is_refused() -> None:
    with pytest.raises(TypeError, match="other bases"):

        class Wrong(NamedTuple, int):  # type: ignore[misc]  # the mistake under test
            x: int


def test_a_field_without_a_default_may_not_follow_one_with_a_default() -> None:
    with pytest.raises(TypeError, match="must come last"):

        class Wrong(NamedTuple):
            x: int = 1
            y: int  # type: ignore[misc]  # the mistake under test


def test_the_storage_engine_has_the_same_file() -> None:
    copy_of_storage = inspect.getsource(streambus_storage._tuples)
    assert copy_of_storage == inspect.getsource(streambus_protocol._tuples)
