"""The interface of the deterministic state machine that a program replicates."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class StateMachine(Protocol):
    """State that changes by commands alone, so that all nodes have equal states.

    ``apply`` must be deterministic. It uses the state and the command alone: no clock, no random
    number, no file. Reject an invalid command through its *result*, not by raising. After an
    exception the state is unknown, so the node stops participating (``StateMachineError``). The
    same exception would stop every node. ``streambus_raft.testing.check_state_machine`` finds
    such mistakes.

    The event loop's thread calls ``apply``, ``query`` and ``snapshot``, one at a time.
    Each call blocks the event loop. Another thread calls ``restore``, and reads the result of
    ``snapshot``.
    """

    def apply(self, index: int, commands: Sequence[bytes]) -> Sequence[Any]:
        """Apply committed commands in order, and return a result for each.

        Args:
            index: The log position that the commands share. It rises with each call.
            commands: The commands to apply; at least one.

        Returns:
            As many results as commands. A result that is an exception is raised to the
            proposer. A client session stores results with msgpack. A retry receives the decoded
            result, with lists for tuples. The proposer gets ``ResultEncodingError`` for a value
            that msgpack cannot encode, and for an exception if the request had to be retried.
        """

    def query(self, query: Any) -> Any:
        """Serve a read without changing state. An exception fails only this read."""

    def snapshot(self) -> Iterable[bytes]:
        """Capture the whole state as it is now, as one stream of bytes.

        Another thread reads the iterable later, while commands are applied. The iterable must
        therefore use a copy, or immutable values. Chunks of up to about a megabyte are
        best. An exception fails only this snapshot, and the node keeps its log.
        """

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with the contents of a snapshot.

        The chunk boundaries may differ from those of ``snapshot``. No other method is called
        meanwhile. If a newer snapshot arrives, reading ``chunks`` may raise; ``restore`` is then
        called again.
        """
