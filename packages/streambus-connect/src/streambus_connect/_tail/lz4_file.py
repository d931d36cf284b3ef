"""Reads an LZ4 file one block at a time, following the LZ4 frame format.

cramjam decompresses only whole frames, and the ``lz4`` package has no wheels for musl.
"""

from __future__ import annotations

import io
from typing import IO, TYPE_CHECKING

import cramjam
from xxhash import xxh32

if TYPE_CHECKING:
    from collections.abc import Iterator

MAGIC = b"\x04\x22\x4d\x18"
_SKIPPABLE_MAGICS = range(0x184D2A50, 0x184D2A60)
_VERSION, _BLOCK_CHECKSUM, _CONTENT_SIZE, _CONTENT_CHECKSUM, _DICTIONARY = 64, 16, 8, 4, 1
_UNCOMPRESSED = 1 << 31
_BLOCK_BYTES_MAX, _HISTORY_BYTES = 4 << 20, 64 << 10


class Lz4File:
    """The content of an LZ4 file. A read that reaches damage raises, and must be the last."""

    _block: io.BytesIO
    _position: int

    def __init__(self, raw: IO[bytes]) -> None:
        self._raw = raw
        self._rewind()

    def read(self, size: int) -> bytes:
        """Return ``size`` bytes, or fewer at the end of the content."""
        data = bytearray(self._block.read(size))
        while len(data) < size and (block := next(self._blocks, None)) is not None:
            self._block = io.BytesIO(block)
            data += self._block.read(size - len(data))
        self._position += len(data)
        return bytes(data)

    def seek(self, offset: int) -> int:
        """Move to an offset, or to the end if that comes first; return the new position."""
        if offset < self._position:
            self._rewind()
        while self.read(min(offset - self._position, _BLOCK_BYTES_MAX)):
            pass
        return self._position

    def close(self) -> None:
        """Release the buffer. The raw file stays open."""
        self._block.close()

    def _rewind(self) -> None:
        self._raw.seek(0)
        self._blocks, self._block, self._position = self._frames(), io.BytesIO(), 0

    def _frames(self) -> Iterator[bytes]:
        while magic := self._raw.read(4):
            if magic == MAGIC:
                yield from self._frame()
            elif int.from_bytes(magic, "little") in _SKIPPABLE_MAGICS:
                self._raw.seek(self._number(), io.SEEK_CUR)
            else:
                raise ValueError("an LZ4 frame has no signature")

    def _frame(self) -> Iterator[bytes]:
        flags, block_size = descriptor = self._take(2)
        descriptor += self._take(8 * bool(flags & _CONTENT_SIZE) + 4 * bool(flags & _DICTIONARY))
        if MAGIC + descriptor + self._take(1) != _header(descriptor):
            raise ValueError("an LZ4 frame has a damaged header")
        header, history, checksum = _header(bytes([_VERSION, block_size])), b"", xxh32()
        while length := self._number():
            if length & ~_UNCOMPRESSED > _BLOCK_BYTES_MAX:
                raise ValueError("an LZ4 block is too large")
            block = self._take(length & ~_UNCOMPRESSED)
            if flags & _BLOCK_CHECKSUM and self._number() != xxh32(block).intdigest():
                raise ValueError("an LZ4 block has a wrong checksum")
            if not length & _UNCOMPRESSED:
                # A block may refer to earlier content, so it gets a frame that begins with that.
                prefix = _block(history, _UNCOMPRESSED) if history else b""
                frame = header + prefix + _block(block) + _block(b"")
                block = bytes(cramjam.lz4.decompress(frame))[len(history) :]
            history = (history + block)[-_HISTORY_BYTES:]
            checksum.update(block)
            yield block
        if flags & _CONTENT_CHECKSUM and self._number() != checksum.intdigest():
            raise ValueError("an LZ4 frame has a wrong checksum")

    def _number(self) -> int:
        return int.from_bytes(self._take(4), "little")

    def _take(self, size: int) -> bytes:
        if len(data := self._raw.read(size)) < size:
            raise EOFError("the file ends inside an LZ4 frame")
        return data


def _header(descriptor: bytes) -> bytes:
    return MAGIC + descriptor + bytes([xxh32(descriptor).intdigest() >> 8 & 0xFF])


def _block(data: bytes, flag: int = 0) -> bytes:
    return (len(data) | flag).to_bytes(4, "little") + data
