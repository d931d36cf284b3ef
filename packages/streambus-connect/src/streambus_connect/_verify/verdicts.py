"""Decides whether a suspect is a difference, and describes the result for a table. Pure."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from msgspec import Struct, field

Kind = Literal["missing", "extra", "changed", "duplicate"]
Hashes = list[bytes | None]
"""A hash for each compared column; None where the value is unknown."""


class Suspect(NamedTuple):
    """The rows of one identity.

    Attributes:
        identity: The key as a JSON array, or the whole row if there is no key.
        expected_count: How many such rows the source has.
        found_count: How many such rows the copy has.
        expected: The source's row. No value is known if the copy cannot hold it.
        found: The copy's row. No value is known if it has several that differ.
    """

    identity: str
    expected_count: int
    found_count: int
    expected: Hashes
    found: Hashes

    @property
    def kind(self) -> Kind:
        """How the copy differs."""
        if self.found_count <= self.expected_count:
            return "missing" if self.found_count < self.expected_count else "changed"
        return "duplicate" if self.expected_count else "extra"


def _agrees(version: Hashes, found: Hashes) -> bool:
    """Whether a stored row has all values of a change, which may omit some."""
    return any(version) and all(x in (None, y) for x, y in zip(version, found, strict=True))


class Evidence:
    """What the changes during a pass say about one suspect."""

    def __init__(self, suspect: Suspect) -> None:
        self._suspect = suspect
        self.changes, self._deletes, self._has_agreed = 0, 0, False
        pairs = enumerate(zip(suspect.expected, suspect.found, strict=True))
        self.unseen = {index for index, (x, y) in pairs if x != y or x is None}

    def add(self, version: Hashes | None) -> None:
        """Note a row that a change has written, or with None a delete."""
        self.changes += 1
        if version is None:
            self._deletes += 1
            return
        found = self._suspect.found
        self._has_agreed |= _agrees(version, found)
        self.unseen = {x for x in self.unseen if version[x] != found[x]}

    def explains(self, *, has_key: bool) -> bool:
        """Whether the copy holds a state that the source has had during the pass."""
        _, expected_count, found_count, expected, found = self._suspect
        if not has_key:
            return -self._deletes <= found_count - expected_count <= self.changes - self._deletes
        if found_count == 0:
            return self._deletes > 0 or not expected_count
        return found_count == 1 and not self.unseen and (self._has_agreed or expected == found)


class Difference(Struct):
    """A differing row. ``columns`` names the values that differ in a changed row."""

    kind: Kind
    key: dict[str, Any]
    columns: list[str]


class Result(Struct, kw_only=True):
    """The comparison of one table with one copy. docs/connect/verify.md describes the fields."""

    source: str | None
    table: str
    sink: str | None
    destination: str | None = None
    result: Literal["equal", "different", "unverified", "skipped"] = "unverified"
    reason: str | None = None
    problem: str | None = None
    remedy: str | None = None
    rows: int = 0
    missing: int = 0
    extra: int = 0
    changed: int = 0
    duplicate: int = 0
    ignored_rows: int = 0
    repaired: int = 0
    ignored_columns: list[str] = field(default_factory=list)
    differences: list[Difference] = field(default_factory=list)


class Obstacle(NamedTuple):
    """Why a table is not equal: a stable code, a description, and what to do."""

    reason: str
    problem: str
    remedy: str
