"""Unsigned varints: seven bits per byte, least significant first."""

from __future__ import annotations

_BYTES_MAX = 5


class VarintError(ValueError):
    """A varint is too long for a 32-bit number."""


def read_varint(data: bytes | memoryview, at: int) -> tuple[int, int]:
    """Read an unsigned number of up to 32 bits; return it and the position after it.

    Raises:
        IndexError: the data ends within the number.
        VarintError: the number is too long.
    """
    value = data[at]
    if value < 128:
        return value, at + 1
    value &= 127
    for place in range(1, _BYTES_MAX):
        byte = data[at + place]
        value |= (byte & 127) << 7 * place
        if byte < 128:
            if value >> 32:
                break
            return value, at + place + 1
    raise VarintError("a varint length has more than 32 bits")


def write_varint(value: int) -> bytes:
    """Encode an unsigned number as a varint, as flexible versions do with lengths (KIP-482).

    Args:
        value: 0 or more. The length of a compact field is written as that length plus 1.
    """
    if value < 128:
        return value.to_bytes(1, "big")
    parts = bytearray()
    while value > 127:
        parts.append(value & 127 | 128)
        value >>= 7
    parts.append(value)
    return bytes(parts)


def skip_tags(data: bytes | memoryview, at: int, end: int, count: int) -> int:
    """Skip the ``count`` tagged fields of a header.

    Raises:
        IndexError, VarintError: the section is corrupt, or has more than 127 fields.
    """
    if count > 127:
        raise VarintError("a header has more than 127 tagged fields")
    for _ in range(count):
        _, at = read_varint(data, at)
        size, at = read_varint(data, at)
        at += size
        if at > end:
            raise IndexError
    return at
