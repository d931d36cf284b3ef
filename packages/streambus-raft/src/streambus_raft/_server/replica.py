"""The replicated state: the program's state machine, and the table of client sessions.

Both are changed only by committed entries, and both are included in a snapshot. The snapshot layout
is ``[length u32 little-endian][sessions][the state machine's bytes]``.
"""

from __future__ import annotations

import struct
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from streambus_raft._model.envelope import OPEN_SESSION, Envelope
from streambus_raft._server.sessions import Sessions
from streambus_raft.errors import StateMachineError, StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from streambus_raft._server.state_machine import StateMachine

_LENGTH: Final = struct.Struct("<I")


class Replica:
    """Applies committed commands to the state machine, and takes and restores snapshots.

    Args:
        state_machine: The application's state machine.
    """

    def __init__(self, state_machine: StateMachine) -> None:
        self._state_machine = state_machine
        self.sessions = Sessions()
        self.index = 0
        """The last entry whose effects are in the state."""

    def apply(self, index: int, envelope: Envelope) -> Sequence[Any]:
        """Apply the commands of the entry at ``index``; return a result for each.

        A refused session request gets a ``SessionError``.

        Raises:
            StateMachineError: the state machine raised. Its state is unknown now.
        """
        self.index = index
        if envelope.requests is None:
            return self._apply_commands(index, envelope.commands)
        results: list[Any] = [None] * len(envelope.commands)
        new_commands: list[bytes] = []
        slots: list[int] = []  # the result index of each new command
        first: dict[tuple[int, int], int] = {}  # the result index of each new request
        repeated: list[
            tuple[int, int]
        ] = []  # (result index of a duplicate request, result index of the original)
        for slot, (command, request) in enumerate(
            zip(envelope.commands, envelope.requests, strict=True)
        ):
            if request is not None:
                if request.session == OPEN_SESSION:
                    results[slot] = self.sessions.open(index, request.sequence)
                    continue
                if request[:2] in first:
                    repeated.append((slot, first[request[:2]]))
                    continue
                verdict = self.sessions.check(index, request)
                if verdict is not None:
                    results[slot] = verdict[0] if isinstance(verdict, tuple) else verdict
                    continue
                first[request[:2]] = slot
            new_commands.append(command)
            slots.append(slot)
        # Apply all commands in one call: the state machine may rely on seeing each index once.
        if new_commands:
            for slot, result in zip(slots, self._apply_commands(index, new_commands), strict=True):
                results[slot] = result
                request = envelope.requests[slot]
                if request is not None:
                    results[slot] = self.sessions.cache_result(request, result)
        for slot, earlier in repeated:
            results[slot] = results[earlier]
        return results

    def _apply_commands(self, index: int, commands: Sequence[bytes]) -> Sequence[Any]:
        results: Sequence[Any] = _call_state_machine(
            index, "apply", self._state_machine.apply, index, commands
        )
        try:
            count = len(results)
        except TypeError:
            count = -1
        if count != len(commands):
            problem = f"{count} results for {len(commands)} commands"
            raise StateMachineError(index, "apply", problem)
        return results

    def query(self, query: Any) -> Any:
        """Serve a read. Raises whatever the state machine raises."""
        try:
            return self._state_machine.query(query)
        except StopIteration as exc:  # asyncio futures reject StopIteration
            raise RuntimeError("the query raised StopIteration") from exc

    def take_snapshot(self) -> Iterator[bytes]:
        """Capture the state as it is now; another thread may read the result.

        Raises:
            StateMachineError: the state machine raised. Reading the result may raise it, too.
        """
        head = sessions_prefix(self.sessions)
        chunks = _call_state_machine(self.index, "take a snapshot", self._state_machine.snapshot)
        return chain((head,), _iter_snapshot_chunks(self.index, chunks))

    def restore(self, index: int, chunks: Iterable[bytes]) -> None:
        """Replace the state by the snapshot at ``index``; blocks while it reads.

        Raises:
            StateMachineError: the state machine raised, or the bytes are not a snapshot of this
                library.
            StorageError: the snapshot cannot be read.
        """
        source = iter(chunks)
        head = bytearray()
        need = _LENGTH.size
        while len(head) < need:
            chunk = next(source, None)
            if chunk is None:
                raise StateMachineError(index, "restore", "the snapshot is cut off")
            head += chunk
            if len(head) >= _LENGTH.size:
                need = _LENGTH.size + _LENGTH.unpack_from(head)[0]
        sessions = Sessions()
        _call_state_machine(index, "restore", sessions.load, bytes(head[_LENGTH.size : need]))
        rest = bytes(head[need:])
        pieces = chain((rest,), source) if rest else source
        _call_state_machine(index, "restore", self._state_machine.restore, pieces)
        self.sessions = sessions
        self.index = index


def sessions_prefix(sessions: Sessions) -> bytes:
    """Encode the client session table that precedes the state machine's bytes in a snapshot."""
    dumped = sessions.dump()
    return _LENGTH.pack(len(dumped)) + dumped


def _iter_snapshot_chunks(index: int, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Read the application's snapshot, keeping its errors distinct from storage failures."""
    try:
        for chunk in chunks:
            yield chunk if type(chunk) is bytes else bytes(memoryview(chunk))
    except Exception as exc:
        raise StateMachineError(index, "take a snapshot", repr(exc)) from exc


def _call_state_machine(
    index: int, operation: str, call: Callable[..., Any], *arguments: Any
) -> Any:
    """Call the program's code, and turn its exceptions into ``StateMachineError``."""
    try:
        return call(*arguments)
    except StateMachineError, StorageError:
        raise
    except Exception as exc:
        raise StateMachineError(index, operation, repr(exc)) from exc
