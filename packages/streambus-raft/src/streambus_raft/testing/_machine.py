"""The state machine of the simulation: a few registers that can be written, compared and read."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack

from streambus_raft.testing._subject import Subject, snapshot_bytes

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class Registers:
    """Named registers; applied commands are counted, so that a duplicate is detected."""

    def __init__(self) -> None:
        self.values: dict[str, object] = {}
        self.commands = 0
        """How many commands have had an effect, ever."""

    def apply(self, index: int, commands: Sequence[bytes]) -> list[bool]:  # noqa: ARG002 - not needed
        """Apply commands and return, for each command, whether it wrote a register."""
        return [self._apply(command) for command in commands]

    def _apply(self, data: bytes) -> bool:
        self.commands += 1
        if not data.startswith(b"\x93"):
            return False  # a filler command, sent only to generate load
        key, expected, value = msgpack.unpackb(data)
        if expected is not False and self.values.get(key) != expected:
            return False
        self.values[key] = value
        return True

    def query(self, key: str) -> object:
        """Return a register's value; None if it was never written."""
        return self.values.get(key)

    def snapshot(self) -> Iterable[bytes]:
        """Encode the whole state; equal states give equal bytes."""
        return (msgpack.packb([self.commands, sorted(self.values.items())]),)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with the contents of a snapshot."""
        self.commands, items = msgpack.unpackb(b"".join(chunks))
        self.values = dict(items)


def write_command(key: str, value: object) -> bytes:
    """Encode a command that sets a register."""
    packed: bytes = msgpack.packb([key, False, value])
    return packed


def compare_command(key: str, expected: object, value: object) -> bytes:
    """Encode a compare-and-set command; an ``expected`` of None means never written."""
    packed: bytes = msgpack.packb([key, expected, value])
    return packed


REGISTERS = Subject(Registers, lambda _: write_command("marker", 1), lambda _: None, snapshot_bytes)
"""The default state machine of a simulation."""
