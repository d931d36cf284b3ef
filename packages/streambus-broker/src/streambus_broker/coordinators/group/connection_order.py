"""Orders group requests that carry no number by their connections. Pure.

A client that gives up on a request closes the connection, and retries on a newer one. So a request
is *in doubt* if its sender has used a newer connection for the same purpose. The doubt ends shortly
after the first such request: by then an abandoned connection has delivered all its bytes, so any
further request comes from a live client.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

_DRAIN_S = 0.2
_CLOSE_WAIT_S = 1.5
"""How long a possibly abandoned connection gets to close; TCP retransmits after a second."""
_KEEP_S = 1200.0
"""How long an idle sender is remembered; TCP stops retransmitting after about 15 minutes."""


@dataclass(slots=True)
class _Sender:
    newest: int
    used_s: float = 0.0
    doubted_s: dict[int, float] = field(default_factory=dict)  # by older connection


class ConnectionOrder:
    """The newest connection of each sender. Connections are given by `Connection.number`.

    Args:
        now_s: Reads a monotonic clock.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._senders: OrderedDict[int, _Sender] = OrderedDict()  # by hash: names can be long

    def __contains__(self, sender: Hashable) -> bool:
        """Whether a request of this sender is recorded."""
        return hash(sender) in self._senders

    def doubt_s(self, sender: Hashable, connection: int, period_s: float = _CLOSE_WAIT_S) -> float:
        """Record a request; return how much of ``period_s`` it is still in doubt, or 0."""
        now_s, senders, key = self._now_s(), self._senders, hash(sender)
        known = senders.pop(key, None)
        if known is None or known.newest < connection:
            known = _Sender(connection)
        senders[key], known.used_s = known, now_s
        for _ in range(2):  # faster than senders are added, and never a long pause
            if next(iter(senders.values())).used_s < now_s - _KEEP_S:
                senders.popitem(last=False)
        if connection == known.newest:
            return 0.0
        return max(0.0, known.doubted_s.setdefault(connection, now_s) + period_s - now_s)

    def check(self, sender: Hashable, connection: int) -> None:
        """Record a request.

        Raises:
            RefusedError: The request is in doubt; clients retry after this error.
        """
        if self.doubt_s(sender, connection, _DRAIN_S):
            detail = "a newer connection has sent such a request meanwhile; try again"
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, detail)
