"""Seeded random models and values."""

import dataclasses
import datetime as dt
import enum
import itertools
import random
from typing import Literal, Optional, Union
from uuid import UUID

import msgspec
import pydantic

Colour = enum.Enum("Colour", {"RED": "red", "BLUE": "blue"})
Level = enum.IntEnum("Level", ["LOW", "HIGH"])
MOMENT = dt.datetime(1969, 3, 1, 12, 0, 0, 123456, dt.timezone(dt.timedelta(hours=2)))
# For each type, the values that every codec keeps, and the values that some cannot keep.
SCALARS = {
    int: ([0, -1, 2**63 - 1], [2**70]),
    float: ([0.1, -1e300, 2.0], [float("inf")]),
    bool: ([True, False], []),
    str: (["", "é\0😀", "red", "2020-01-02"], [b"alice", "\ud800"]),
    bytes: ([b"", b"hello"], [b"\xff", "abcd"]),
    dt.date: ([dt.date(2020, 1, 2), dt.date.min], [MOMENT]),
    dt.datetime: ([MOMENT, dt.datetime(2030, 1, 1, tzinfo=dt.UTC)], []),
    dt.time: ([dt.time(1, 2, 3, 4)], [dt.time(1, tzinfo=dt.UTC)]),
    UUID: ([UUID(int=7)], [str(UUID(int=7))]),
    Colour: (list(Colour), ["red"]),
    Level: (list(Level), [9]),
    Literal["new", "paid"]: (["new", "paid"], ["lost"]),
}


class Generator:
    """Its methods return a type, and a function that draws a value of it.

    Args:
        ambiguous: whether pydantic models get unions whose branch a writer of dicts must guess.
        risk: the share of scalars that a codec may have to refuse.
    """

    def __init__(self, seed, library, *, ambiguous=False, risk=0):
        print("seed", seed)
        self.random, self.library, self.risk = random.Random(seed), library, risk
        self.ambiguous = ambiguous and library == "pydantic"
        self.numbers = itertools.count()

    def model(self, depth=0):
        return self.define(self.fields(depth))

    def fields(self, depth):
        count = self.random.randint(1, 4)
        return {f"field_{next(self.numbers)}": self.any(depth + 1) for _ in range(count)}

    def define(self, fields, tag=False):
        name, flip = f"Model{next(self.numbers)}", lambda: self.random.random() < 0.4
        rows = [(key, each[0]) for key, each in fields.items()]
        if self.library == "pydantic":
            declared = {
                key: (each, pydantic.Field(alias=f"{key}_alias" if flip() else None))
                for key, each in rows
            }
            declared |= {"kind": (Literal[name], name)} if tag else {}
            config = {"frozen": True, "extra": "forbid", "strict": flip()} if flip() else None
            cls = pydantic.create_model(name, __config__=config, **declared)
        elif self.library == "msgspec":
            rename = {key: f"{key}_alias" for key in fields if flip()}
            cls = msgspec.defstruct(name, rows, tag=tag, rename=rename, kw_only=flip())
        else:
            cls = dataclasses.make_dataclass(name, rows, slots=flip(), frozen=flip())
        build = getattr(cls, "model_construct", cls)
        return cls, lambda: build(**{key: each[1]() for key, each in fields.items()})

    def scalar(self, cls):
        safe, risky = SCALARS[cls]
        pick = self.random.choice
        return cls, lambda: pick(risky if risky and self.random.random() < self.risk else safe)

    def union(self, depth):
        if self.library != "dataclasses" and self.random.random() < 0.5:
            fields = self.fields(depth)
            tag = not self.ambiguous or self.random.random() < 0.3
            members = [self.define(fields, tag) for _ in range(2)]
        else:
            groups = [(int, str), (float, str, bool)]
            groups += [(float, int), (dt.date, dt.datetime), (Colour, str, bytes)] * self.ambiguous
            members = list(map(self.scalar, self.random.choice(groups)))
        union = Union[tuple(each[0] for each in members)]  # noqa: UP007 - built at run time
        return union, lambda: self.random.choice(members)[1]()

    def any(self, depth):
        choice = self.random.randrange(11) if depth < 4 else 10
        if choice > 5:
            return self.scalar(self.random.choice(list(SCALARS)))
        if choice > 3:
            return self.model(depth) if choice == 4 else self.union(depth)
        item, draw = self.any(depth + 1)

        def items():
            return [draw() for _ in range(self.random.randrange(3))]

        return [
            (list[item], items),
            (tuple[item, ...], lambda: tuple(items())),
            (dict[str, item], lambda: dict(zip("ab", items(), strict=False))),
            (Optional[item], lambda: next(iter(items()), None)),  # noqa: UP045 - built at run time
        ][choice]
