"""A long frame whose length is known: its pieces, until they are joined once."""

from __future__ import annotations

_PIECE_BYTES_MIN = 4096
"""Smaller pieces are gathered."""


class Pieces:
    """The pieces of a body of which ``missing`` bytes have not come yet."""

    __slots__ = ("missing", "pieces")

    def __init__(self, missing: int) -> None:
        self.missing = missing
        self.pieces: list[bytes | bytearray | memoryview] = []

    def add(self, data: bytes | memoryview) -> None:
        """Take a piece that does not complete the body."""
        self.missing -= len(data)
        if len(data) >= _PIECE_BYTES_MIN:
            self.pieces.append(data)
        elif self.pieces and type(self.pieces[-1]) is bytearray:
            self.pieces[-1] += data  # tiny reads do not cost one object each
        else:
            self.pieces.append(bytearray(data))

    def finish(self, data: memoryview) -> bytes:
        """Take the last piece and give the body."""
        self.pieces.append(data)
        return b"".join(self.pieces)
