"""The timeout for an answer that may be large. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_client._network.connection import ConnectionCore


class Arrival:
    """An answer on its way: it is late where nothing of it has come for a while.

    So a dead connection is noticed soon, and a slow one has all the time that it needs.

    Args:
        core: The connection's state.
        began: When the answer was asked for; seconds.
        patience_s: The longest allowed silence.

    Attributes:
        deadline: When it is late, unless more of it comes; seconds.
    """

    __slots__ = ("_core", "_patience_s", "_received_bytes", "deadline")

    def __init__(self, core: ConnectionCore, began: float, patience_s: float) -> None:
        self._core = core
        self._patience_s = patience_s
        self._received_bytes = 0
        self.deadline = began + patience_s

    def is_late(self, now: float) -> bool:
        """Whether it is waited for no longer."""
        if now < self.deadline:
            return False
        received_bytes = self._core.unfinished_bytes
        if received_bytes <= self._received_bytes:
            return True
        self._received_bytes = received_bytes
        self.deadline = now + self._patience_s
        return False
