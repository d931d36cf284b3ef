"""Block framing: compression and checksums.

A block on disk is its payload, then a trailer: one byte for the codec and the xxh3-64 checksum of
payload and codec. The checksum is seeded with the block's file offset, which detects a read from
the wrong place. `data_block` describes the payload of a data block.
"""

from __future__ import annotations

import struct
from typing import Any, TypeVar

import msgpack
from xxhash import xxh3_64_intdigest

from streambus_storage.errors import CorruptionError, StorageError

CODEC_NONE, CODEC_LZ4, CODEC_ZSTD = 0, 1, 2
CODECS = {None: CODEC_NONE, "lz4": CODEC_LZ4, "zstd": CODEC_ZSTD}
_TRAILER = struct.Struct("<BQ")
TRAILER_BYTES = _TRAILER.size

DECOMPRESSED_BYTES_MAX = 1 << 31
"""The maximum block size, so that a corrupt length cannot exhaust memory."""

Stored = TypeVar("Stored", bytes, memoryview)


class CodecMissingError(StorageError):
    """The library needed to compress or decompress a block is not installed."""


def _cramjam() -> Any:
    try:
        import cramjam
    except ImportError as exc:
        raise CodecMissingError(
            "the extra streambus-storage[compression] is missing: pip install 'cramjam>=2.9,<3'"
        ) from exc
    return cramjam


def compress(payload: bytes, codec: int) -> tuple[bytes, int]:
    """Return (bytes to store, codec); the payload itself if compression does not help.

    Raises:
        CodecMissingError: The compression library is not installed.
    """
    if codec == CODEC_NONE:
        return payload, codec
    cramjam = _cramjam()
    if codec == CODEC_LZ4:
        packed = bytes(cramjam.lz4.compress_block(payload))
    else:
        packed = bytes(cramjam.zstd.compress(payload, 3))
    return (packed, codec) if len(packed) < len(payload) else (payload, CODEC_NONE)


def _decompress(stored: bytes, codec: int, path: str, offset: int) -> bytes:
    if codec not in (CODEC_LZ4, CODEC_ZSTD):
        raise CorruptionError(path, offset, f"unknown block codec {codec}")
    cramjam = _cramjam()
    try:
        if codec == CODEC_LZ4:
            (length,) = struct.unpack_from("<I", stored)
            if length > DECOMPRESSED_BYTES_MAX:
                raise CorruptionError(
                    path,
                    offset,
                    f"a block claims {length} bytes when decompressed, which exceeds the limit",
                )
            return bytes(cramjam.lz4.decompress_block(stored))
        return bytes(cramjam.zstd.decompress(stored))
    except (cramjam.DecompressionError, struct.error) as exc:
        raise CorruptionError(path, offset, f"a block cannot be decompressed: {exc}") from exc


def encode_block(payload: bytes, offset: int, codec: int = CODEC_NONE) -> bytes:
    """Return the payload with its trailer, as it is stored at ``offset``."""
    stored, used = compress(payload, codec)
    tagged = stored + bytes((used,))
    return tagged + xxh3_64_intdigest(tagged, offset).to_bytes(8, "little")


def decode_block(data: Stored, path: str, offset: int) -> tuple[Stored | bytes, int]:
    """Return the payload of a stored block, verified and decompressed, and its size.

    An uncompressed block is returned as it is: its trailer follows the payload.

    Raises:
        CorruptionError: The block is truncated, fails its checksum, or cannot be decompressed.
        CodecMissingError: The compression library is not installed.
    """
    size = len(data) - TRAILER_BYTES
    if size < 0:
        raise CorruptionError(path, offset, "a block is truncated")
    codec, checksum = _TRAILER.unpack_from(data, size)
    if checksum != xxh3_64_intdigest(data[: size + 1], offset):  # a copy is faster at 8 KiB
        raise CorruptionError(path, offset, "a block's checksum does not match")
    if codec == CODEC_NONE:
        return data, size
    payload = _decompress(bytes(data[:size]), codec, path, offset)
    return payload, len(payload)


def decode_block_view(data: bytes, path: str, offset: int) -> memoryview:
    """Return the payload of a large block, without a copy; raises as `decode_block`."""
    payload, size = decode_block(memoryview(data), path, offset)
    return memoryview(payload)[:size]


def unpack(payload: bytes | memoryview, path: str, offset: int) -> Any:
    """Decode a msgpack payload.

    Raises:
        CorruptionError: The payload is not valid msgpack.
    """
    try:
        return msgpack.unpackb(payload, use_list=True, strict_map_key=False)
    except (ValueError, TypeError, msgpack.UnpackException) as exc:
        # TypeError: a map whose key is a map or a list.
        raise CorruptionError(path, offset, f"not msgpack: {exc}") from exc
