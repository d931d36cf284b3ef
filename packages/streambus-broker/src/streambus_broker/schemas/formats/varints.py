"""The variable-length integers of Avro, and of the message indexes before a Protobuf payload."""

from __future__ import annotations


def zigzag_varint(number: int) -> bytes:
    """Encode a signed 64-bit integer."""
    left, encoded = number << 1 ^ number >> 63, bytearray()
    while left >= 0x80:
        encoded.append(left & 0x7F | 0x80)
        left >>= 7
    return bytes([*encoded, left])
