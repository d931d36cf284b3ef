"""The frame that carries records to a standing fetch (``docs/formats/fetch-sessions.md``)."""

from __future__ import annotations

import struct

from streambus_protocol._messages.apis import ApiKey
from streambus_protocol._records.header import BATCH_EXTENT
from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.frame import HEADER, FrameFlags
from streambus_protocol.errors import MalformedFrameError

PUSH_BYTES_MAX = 8 * 1024
"""The limit on the batches of one push."""

_FIELDS = struct.Struct(">Iqqq")
_HEAD = struct.Struct(HEADER.format + _FIELDS.format[1:])
_LENGTH = _HEAD.size - 4  # a frame's length excludes its own field
_FETCH = int(ApiKey.FETCH)
_FLAGS = int(FrameFlags.RESPONSE | FrameFlags.PUSHED)


class FetchPush(NamedTuple):
    """Records for a fetch request that goes on waiting.

    Attributes:
        slot: The partition's number in the fetch session.
        high_watermark: The end offset visible to this reader.
        log_start_offset: The log's first offset.
        next_offset: The slot's new fetch offset.
        batches: Concatenated batches.
    """

    slot: int
    high_watermark: int
    log_start_offset: int
    next_offset: int
    batches: bytes


def encode_push(version: int, correlation_id: int, push: tuple[int, int, int, int, bytes]) -> bytes:
    """Build the whole frame from the fields of a `FetchPush`."""
    slot, end, start, next_offset, batches = push
    length = _LENGTH + len(batches)
    head = _HEAD.pack(
        length, _FETCH, version, _FLAGS, correlation_id, slot, end, start, next_offset
    )
    return head + batches


def offset_after(batches: bytes) -> int:
    """Return the ``next_offset`` of a push of whole batches, which a log has validated."""
    position = 0
    while True:
        base_offset, length, last_offset_delta = BATCH_EXTENT.unpack_from(batches, position)
        position += length or len(batches)  # the client rejects a damaged header
        if position >= len(batches):
            next_offset: int = base_offset + last_offset_delta + 1
            return next_offset


def decode_push(body: bytes) -> FetchPush:
    """Decode the body of a frame with the flag ``PUSHED``.

    Raises:
        MalformedFrameError: The body is too short.
    """
    try:
        return tuple.__new__(FetchPush, (*_FIELDS.unpack_from(body), body[_FIELDS.size :]))
    except struct.error as error:
        raise MalformedFrameError(f"a push of {len(body)} bytes lacks its offsets") from error
