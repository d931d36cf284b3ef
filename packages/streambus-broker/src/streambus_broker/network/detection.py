"""Tells Kafka's clients from StreamBus's by the start of their first frame. Pure.

::

    byte        0       4        6        7      8               12
    StreamBus   length  api      version  flags  correlation id  [trace] msgpack array
    Kafka       length  api key  version         correlation id  length of the client id

A native client starts with the handshake, API 0. A Kafka client may start with any request, and its
API 0 is Produce. Read as a client id's length, the start of a msgpack array is invalid. That leaves
one overlap: a traced handshake has the header of Produce version 4.
"""

from __future__ import annotations

import re
import struct

_KAFKA_HEADER = struct.Struct(">IHHih")
_LENGTH_BYTES = 4
_FIRST_BYTE_MAX = 0x0F  # TLS and text protocols would announce a frame of over 256 MiB
_API_KEY_MAX = 255
_HANDSHAKE = b"\0\0\0\0"
_TRACED_HANDSHAKE = b"\0\0\0\4"
_TRACED_BODY_AT = 37
_HANDSHAKE_BODY = re.compile(rb"\x93[\xa0-\xbf\xd9\xda]")  # three fields, a string first


def is_kafka(data: bytes) -> bool | None:
    """Whether a connection's first bytes are a Kafka request; None if more bytes are needed."""
    if data[4:8] == _HANDSHAKE or (data and data[0] > _FIRST_BYTE_MAX):
        return False
    frame_bytes = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])
    if len(data) < _KAFKA_HEADER.size:
        return False if len(data) >= _LENGTH_BYTES and frame_bytes < _KAFKA_HEADER.size else None
    _, key, _, _, client_id_bytes = _KAFKA_HEADER.unpack_from(data)
    room_bytes = frame_bytes - _KAFKA_HEADER.size
    if key > _API_KEY_MAX or room_bytes < 0 or not -1 <= client_id_bytes <= room_bytes:
        return False
    if data[4:8] == _TRACED_HANDSHAKE and frame_bytes >= _TRACED_BODY_AT + 2:
        if len(data) < _TRACED_BODY_AT + 2:
            return None
        return not _HANDSHAKE_BODY.match(data, _TRACED_BODY_AT)
    return True
