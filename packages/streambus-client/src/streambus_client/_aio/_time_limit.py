"""The counterpart of ``_blocking._time_limit``. A task's call is cancelled at its limit."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import anyio

from streambus_client.errors import RequestTimedOutError

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def time_limit(timeout_s: float) -> Iterator[None]:
    """Cancel the block after this time, and raise ``RequestTimedOutError``."""
    with anyio.move_on_after(timeout_s) as scope:
        yield
    if scope.cancelled_caught:
        raise RequestTimedOutError(f"the record was not acknowledged within {timeout_s:g} s")


def limited_s() -> float | None:
    """The timeout for a wait: none, because cancellation ends the wait."""
    return None
