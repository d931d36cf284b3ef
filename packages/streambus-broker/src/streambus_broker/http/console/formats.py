"""Decodes keys and values in a format that the user has chosen. Pure.

Nothing here detects a format: any eight bytes are a valid integer, and any single letter is valid
MessagePack.
"""

from __future__ import annotations

import datetime as dt
import json
import re
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import UUID

import msgpack

from streambus_broker.http.console.formatting import counted, number, size
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

MSGPACK_BYTES_MAX = 512 * 1024
MSGPACK_ITEMS_MAX = 10_000
MSGPACK_DEPTH_MAX = 50
"""These three limits keep the decoding of one record to some milliseconds of the event loop."""
_ARRAY_MARKERS = frozenset((*range(0x90, 0xA0), 0xDC, 0xDD))
_MAP_MARKERS = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_UUID_TEXT = re.compile(rb"(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_to_json = json.JSONEncoder(ensure_ascii=False).encode


class FormatError(ValueError):
    """The bytes cannot be shown in the chosen format; the message is for the user."""


class Format(NamedTuple):
    """A format of keys or values.

    Attributes:
        label: Its name on the page.
        decode: Returns the text of the bytes, or raises `FormatError`.
    """

    label: str
    decode: Callable[[bytes], str]


def _decode_integer(bits: int, data: bytes) -> str:
    """Read a signed big-endian integer, as Kafka's Short, Integer and Long serializers write it."""
    if len(data) * 8 != bits:
        raise FormatError(f"Not a {bits}-bit integer ({counted(len(data), 'byte')})")
    return str(int.from_bytes(data, "big", signed=True))


def _decode_uuid(data: bytes) -> str:
    """Read 16 bytes, or the 36 characters that Kafka's UUID serializer writes."""
    if len(data) == 16:
        return str(UUID(bytes=data))
    if _UUID_TEXT.fullmatch(data):
        return data.decode().lower()
    raise FormatError(f"Not a UUID ({counted(len(data), 'byte')})")


def _decode_msgpack(data: bytes) -> str:
    """Convert exactly one MessagePack object to JSON."""
    if len(data) > MSGPACK_BYTES_MAX:
        raise FormatError(f"Not decoded (over {size(MSGPACK_BYTES_MAX)})")
    try:
        return _MessagePackReader(data).read_all()
    except FormatError:
        raise
    except msgpack.OutOfData:
        raise FormatError("Not MessagePack (it ends too early)") from None
    except UnicodeDecodeError:
        raise FormatError("Not MessagePack (a string is not UTF-8)") from None
    except ValueError, msgpack.UnpackException:
        raise FormatError("Not MessagePack (malformed)") from None


class _MessagePackReader:
    """Reads item by item, so that no declared length is allocated and the limits apply early."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._items_left = MSGPACK_ITEMS_MAX
        self._unpacker = msgpack.Unpacker(
            max_buffer_size=len(data) or 1,
            ext_hook=lambda code, content: {"extension": code, "hex": content.hex()},
        )
        self._unpacker.feed(data)

    def read_all(self) -> str:
        text = self._read(0, is_in_name=False)
        if self._unpacker.tell() < len(self._data):
            raise FormatError("Not MessagePack (bytes follow the first object)")
        return text

    def _read(self, depth: int, *, is_in_name: bool) -> str:
        self._items_left -= 1
        if self._items_left < 0:
            raise FormatError(f"Not decoded (over {number(MSGPACK_ITEMS_MAX)} items)")
        if depth > MSGPACK_DEPTH_MAX:
            raise FormatError(f"Not decoded (over {MSGPACK_DEPTH_MAX} levels deep)")
        position = self._unpacker.tell()
        if position == len(self._data):
            raise msgpack.OutOfData
        marker = self._data[position]
        if marker in _ARRAY_MARKERS:
            count = self._unpacker.read_array_header()
            items = [self._read(depth + 1, is_in_name=is_in_name) for _ in range(count)]
            return f"[{', '.join(items)}]"
        if marker in _MAP_MARKERS:
            count = self._unpacker.read_map_header()
            members = [self._read_member(depth + 1, is_in_name=is_in_name) for _ in range(count)]
            return f"{{{', '.join(members)}}}"
        return _to_json(_json_scalar(self._unpacker.unpack()))

    def _read_member(self, depth: int, *, is_in_name: bool) -> str:
        name = self._read(depth, is_in_name=True)
        # JSON's names are strings. Quoting nested names too would double the size at each level.
        if not (is_in_name or name.startswith('"')):
            name = _to_json(name)
        return f"{name}: {self._read(depth, is_in_name=is_in_name)}"


def _json_scalar(value: Any) -> Any:
    """Replace the types that JSON lacks: binary data by hexadecimal, and a timestamp by text."""
    if isinstance(value, bytes):
        return f"0x{value.hex()}"
    if not isinstance(value, msgpack.Timestamp):
        return value
    with suppress(OverflowError):
        at = _EPOCH + dt.timedelta(seconds=value.seconds)
        fraction = f".{value.nanoseconds:09}".rstrip(".0")
        return at.isoformat().replace("+00:00", f"{fraction}Z")
    return {"seconds": value.seconds, "nanoseconds": value.nanoseconds}


FORMATS = {
    "int16": Format("16-bit integer", partial(_decode_integer, 16)),
    "int32": Format("32-bit integer", partial(_decode_integer, 32)),
    "int64": Format("64-bit integer", partial(_decode_integer, 64)),
    "uuid": Format("UUID", _decode_uuid),
    "msgpack": Format("MessagePack", _decode_msgpack),
}
"""The formats by their names in a URL."""
