"""The failure of a record sink that may concern only one record."""

from __future__ import annotations

from streambus_connect.errors import OutageError


class RefusalError(OutageError):
    """The destination has refused a record. Either of them may be at fault, so it is retried.

    Attributes:
        attempts: After how many refusals the record counts as invalid; None for no limit.
        needs_dead_letters: Whether that limit applies only if the sink has a dead letter topic.
        needs_delivery: Whether that limit applies only once another record has been delivered.
    """

    def __init__(
        self, problem: str, attempts: int | None, *, needs_dead_letters: bool, needs_delivery: bool
    ) -> None:
        super().__init__(problem)
        self.attempts, self.needs_dead_letters = attempts, needs_dead_letters
        self.needs_delivery = needs_delivery
