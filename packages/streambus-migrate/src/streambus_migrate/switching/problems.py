"""The failed checks of a cutover or rollback, collected so that one run reports them all."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_migrate.errors import StoppedError

if TYPE_CHECKING:
    from collections.abc import Iterator


class Problems(list[StoppedError]):
    """The reasons why a switch cannot proceed."""

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Record a block's StoppedError instead of raising it."""
        try:
            yield
        except StoppedError as error:
            self.append(error)
