"""Paces fetches that read older records from storage, while producers are writing.

The thread that syncs the producers' records needs the interpreter lock, and rarely gets it from an
event loop that never sleeps. So such a fetch pauses between short slices. A slice grows with the
time for which the fetch has just queued, so that producers cannot starve it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.network.scheduler import Flow
    from streambus_broker.partitions.node import Node

_SLICE_S_MIN = 0.0005
_PAUSE_S = 0.002
_RECENT_S = 0.1


def backlog_slice_s(queued_s: float) -> float:
    """How long a fetch may go on reading from storage, after it has queued for ``queued_s``."""
    return max(queued_s / 2, _SLICE_S_MIN)


class BacklogPacer:
    """Delays the next slice of a fetch during writes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._sequence = -1  # the data tree's sequence number at the last backlog read
        self._written_s = 0.0

    def defer(self, flow: Flow, resume: Callable[[], None]) -> None:
        """Call ``resume`` in a later turn of a flow."""
        node = self._node
        now_s, sequence = node.steady_s(), node.store.tree.last_sequence
        if sequence != self._sequence:
            self._sequence, self._written_s = sequence, now_s
        if now_s - self._written_s < _RECENT_S:
            node.loop.call_later(_PAUSE_S, node.server.scheduler.defer, flow, resume)
        else:
            node.server.scheduler.defer(flow, resume)
