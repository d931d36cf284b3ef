"""The failure of a record sink that may concern only one record."""

from __future__ import annotations

from streambus_connect.errors import OutageError


class RefusalError(OutageError):
    """The destination has refused a record. Either of them may be at fault, so it is retried.

    Attributes:
        attempts: After how many refusals the record counts as invalid; None for no limit.
    """

    def __init__(self, problem: str, attempts: int | None) -> None:
        super().__init__(problem)
        self.attempts = attempts
