"""The layout of the ``detail`` with which a broker refuses a caller who lacks a grant.

An error frame has no version, so it cannot gain a field. Every release writes this layout.
"""

from __future__ import annotations

from dataclasses import dataclass

_COMMAND = "streambus grant "


@dataclass(frozen=True, slots=True)
class MissingGrant:
    """A refusal and its remedy.

    Attributes:
        problem: Who may not do what.
        arguments: The user and the grant, as arguments of ``streambus grant``.
    """

    problem: str
    arguments: str

    @property
    def command(self) -> str:
        """The command that permits the operation."""
        return _COMMAND + self.arguments

    def encode(self) -> str:
        """The start of the ``detail``."""
        return f"{self.problem}: `{self.command}`"

    @classmethod
    def decode(cls, detail: str) -> MissingGrant | None:
        """Read a ``detail``; None if no grant would help, as after a failed authentication."""
        problem, found, rest = detail.rpartition(f": `{_COMMAND}")
        return cls(problem, rest.rpartition("`")[0]) if found else None
