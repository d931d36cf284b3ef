"""Frames on a connection between two servers: length, kind, checksum, payload.

Pure. ``docs/formats/raft-wire.md`` describes frames, handshake and messages. The checksum is
xxh3-64 of the payload, seeded with the kind. The length is checked against the limit before any
memory is allocated.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final, NamedTuple

import msgpack
from xxhash import xxh3_64_intdigest

from streambus_raft._model.membership import UNPACK_ERRORS
from streambus_raft._types import NUMBER_MAX
from streambus_raft.errors import MessageMalformedError, MessageTooLargeError

MAGIC: Final = "streambus-raft"
VERSION: Final = 1
HANDSHAKE_BYTES_MAX: Final = 8 * 1024
_HEADER: Final = struct.Struct("<IBQ")  # payload length, kind, checksum
FRAME_HEADER_BYTES: Final = _HEADER.size


class FrameKind(IntEnum):
    """The kind of a frame's payload."""

    HELLO = 1
    WELCOME = 2
    REFUSED = 3
    MESSAGE = 4
    FORWARD = 5
    PEERS = 6


class RefusalCode(IntEnum):
    """Why a node refuses a connection."""

    VERSION = 1
    CLUSTER = 2
    WRONG_NODE = 3
    BUSY = 4


class Hello(NamedTuple):
    """The first frame on a connection, from the node that opened it.

    Attributes:
        version: The sender's format version.
        cluster: The sender's cluster.
        sender: The sender's node id.
        to: The node that the sender wants to reach.
    """

    version: int
    cluster: str
    sender: int
    to: int


def encode_frame(kind: FrameKind, payload: bytes) -> bytes:
    """Frame a payload. Cost: one copy."""
    return _HEADER.pack(len(payload), kind, xxh3_64_intdigest(payload, kind)) + payload


def encode_hello(hello: Hello) -> bytes:
    """Encode the handshake frame that opens a connection, including its header."""
    return encode_frame(FrameKind.HELLO, msgpack.packb((MAGIC, *hello)))


def decode_hello(payload: bytes | memoryview) -> Hello:
    """Decode the payload of the handshake frame that opens a connection.

    Raises:
        MessageMalformedError: the payload is not a valid ``Hello``.
    """
    fields = _unpack(payload)
    types = [type(field) for field in fields]
    if types != [str, int, str, int, int] or fields[0] != MAGIC:
        raise MessageMalformedError("invalid Raft handshake")
    hello = Hello(*fields[1:])  # type: ignore[arg-type]  # the types were just compared
    if not 0 < hello.sender <= NUMBER_MAX or not 0 < hello.to <= NUMBER_MAX:
        raise MessageMalformedError("a node id in the handshake is out of range")
    return hello


def encode_welcome() -> bytes:
    """Encode the frame that accepts a handshake; it lists the optional frame kinds accepted."""
    return encode_frame(FrameKind.WELCOME, msgpack.packb((VERSION, int(FrameKind.PEERS))))


def accepts_peers(welcome: bytes) -> bool:
    """Whether the sender of a welcome payload accepts ``PEERS`` frames."""
    return FrameKind.PEERS in _unpack(welcome)[1:]


def encode_peers(peers: frozenset[int]) -> bytes:
    """Encode the frame that lists the nodes to which the sender is connected."""
    return encode_frame(FrameKind.PEERS, msgpack.packb(sorted(peers)))


def decode_peers(payload: bytes) -> frozenset[int]:
    """Decode the nodes to which the sender is connected.

    Raises:
        MessageMalformedError: the payload is not a list of node ids.
    """
    fields = _unpack(payload)
    peers = frozenset(each for each in fields if type(each) is int)
    if not peers or len(peers) != len(fields):
        raise MessageMalformedError("malformed list of peers")
    return peers


def encode_refused(code: RefusalCode, text: str) -> bytes:
    """Encode the whole frame that refuses a handshake."""
    return encode_frame(FrameKind.REFUSED, msgpack.packb((int(code), text)))


def decode_refused(payload: bytes | memoryview) -> tuple[int, str]:
    """Decode the reason for a refusal.

    Raises:
        MessageMalformedError: the payload is not a refusal.
    """
    fields = _unpack(payload)
    if [type(field) for field in fields] != [int, str]:
        raise MessageMalformedError("malformed refusal frame")
    return fields  # type: ignore[return-value]  # the types were just compared


def _unpack(payload: bytes | memoryview) -> tuple[object, ...]:
    try:
        fields = msgpack.unpackb(payload, use_list=False)
    except UNPACK_ERRORS as exc:
        raise MessageMalformedError(f"invalid msgpack: {exc}") from exc
    return fields if isinstance(fields, tuple) else ()


class FrameReader:
    """Cuts a stream of bytes into frames.

    Args:
        bytes_max: Longest frame that is accepted. It may change between calls.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Buffer received bytes, and return (kind, payload) for each completed frame.

        Raises:
            MessageTooLargeError: a frame is longer than ``bytes_max``.
            MessageMalformedError: a checksum is wrong, or a frame is empty. Close the stream
                after either error.
        """
        buffer = self._buffer
        buffer += data
        frames: list[tuple[int, bytes]] = []
        position, size = 0, len(buffer)
        while size - position >= FRAME_HEADER_BYTES:
            length, kind, checksum = _HEADER.unpack_from(buffer, position)
            if length > self.bytes_max:
                raise MessageTooLargeError(length, self.bytes_max)
            if length == 0:
                raise MessageMalformedError("an empty frame")
            start = position + FRAME_HEADER_BYTES
            end = start + length
            if end > size:
                break
            payload = bytes(memoryview(buffer)[start:end])
            if xxh3_64_intdigest(payload, kind) != checksum:
                raise MessageMalformedError("a frame's checksum does not match")
            frames.append((kind, payload))
            position = end
        if position:
            del buffer[:position]
        return frames
