"""The broker's `dataclass` behaves as the standard one does."""

import copy
import dataclasses
import inspect
from dataclasses import InitVar, field
from typing import ClassVar

import pytest

from streambus_broker.config.fast_dataclass import dataclass

BODIES = {
    "plain": lambda: {"y": 2},
    "hidden": lambda: {"y": field(default=2, repr=False, compare=False)},
    "unhashed": lambda: {"y": field(default=2, hash=False)},
    "factory": lambda: {"y": field(default_factory=tuple)},
    "keyword": lambda: {"y": field(default=2, kw_only=True)},
    "no argument": lambda: {"y": field(default=2, init=False)},
    "checked": lambda: {"y": 2, "__post_init__": lambda self: object.__setattr__(self, "y", 7)},
    "own methods": lambda: {"y": 2, "__repr__": lambda _: "own", "__hash__": lambda _: 5},
    "constant": lambda: {"y": 2, "__annotations__": {"x": int, "y": ClassVar[int]}},
    "only argument": lambda: {"y": 2, "__annotations__": {"x": int, "y": InitVar[int]}},
    "empty": lambda: {"__annotations__": {}},
}
OPTIONS = [
    {},
    {"slots": True},
    {"slots": True, "frozen": True},
    {"frozen": True, "kw_only": True},
    {"eq": False},
]
USES = [
    lambda kind: kind(),
    lambda kind: kind(1, 3),
    lambda kind: kind(y=3, x=1).y,
    lambda kind: kind(1, 2, 3),
    lambda kind: kind(x=1, z=1),
    lambda kind: (kind(x=1) == kind(x=1), kind(x=1) == kind(x=2), kind(x=1) == (1, 2)),
    lambda kind: kind(x=1, y=2) == kind(x=1, y=3),
    lambda kind: kind.__hash__ is object.__hash__ or hash(kind(x=1)),
    lambda kind: setattr(kind(x=1), "x", 2),
    lambda kind: dataclasses.replace(kind(x=1), x=5),
    lambda kind: dataclasses.asdict(kind(x=1)),
    lambda kind: copy.deepcopy(kind(x=1)),
    lambda kind: [(p.name, p.kind) for p in inspect.signature(kind).parameters.values()],
]


def _outcomes(decorator, body):
    kind = decorator(type("Point", (), {"__annotations__": {"x": int, "y": int}} | body))
    for use in USES:
        try:
            yield repr(use(kind))
        except (TypeError, AttributeError, ValueError) as error:
            yield repr(error)


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
def test_behaviour_matches_standard_dataclass(body):
    for options in OPTIONS:
        expected = list(_outcomes(dataclasses.dataclass(**options), body()))
        assert list(_outcomes(dataclass(**options), body())) == expected, options


def test_a_field_without_a_default_may_not_follow_one_with_a_default():
    with pytest.raises(TypeError, match="must come last"):
        dataclass(type("Wrong", (), {"__annotations__": {"x": int, "y": int}, "x": 1}))
