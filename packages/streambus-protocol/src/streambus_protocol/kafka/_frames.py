"""Kafka's frames: a length, a header, and the body of a request or a response.

A request's client id has a 16-bit length prefix in every version, so a broker can read the header
even of a request version that it does not support. Responses to ApiVersions never have the flexible
header (with tagged fields), because the client does not know the broker's versions yet (KIP-511).
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from streambus_protocol._accelerator import accelerated
from streambus_protocol._wire.frame import ChunkBuffer
from streambus_protocol.kafka._apis import API_VERSIONS, APIS, api_of_message, find_api
from streambus_protocol.kafka._error_codes import KafkaErrorCode
from streambus_protocol.kafka._messages import (
    ENTRIES_MAX,
    decode_message,
    encode_parts,
)
from streambus_protocol.kafka._varint import VarintError, skip_tags
from streambus_protocol.kafka.errors import (
    InvalidKafkaMessageError,
    KafkaFrameError,
    MalformedKafkaMessageError,
)

if TYPE_CHECKING:
    from streambus_protocol.kafka._apis import Api

_MessageT = TypeVar("_MessageT", bound=tuple[Any, ...])

FRAME_BYTES_MAX = 100 * 1024 * 1024
"""Kafka's default limit (``socket.request.max.bytes``)."""
_LENGTH = struct.Struct(">i")
_REQUEST = struct.Struct(">hhih")
_REQUEST_FRAME = struct.Struct(">ihhih")
_RESPONSE = struct.Struct(">ii")
_TAGGED_RESPONSE = struct.Struct(">iix")
_LENGTH_BYTES = 4
_LENGTH_MIN = 4  # a response with nothing but its correlation id
_ERROR_AT = 4
_UNSUPPORTED = int(KafkaErrorCode.UNSUPPORTED_VERSION).to_bytes(2, "big")


class RequestHeader(NamedTuple):
    """The header of every request.

    Attributes:
        api_key: the number of the API, not checked.
        api_version: its version, not checked.
        correlation_id: the id that the broker echoes in its response.
        client_id: the name that the client reports, or None.
        body_at: where the body begins in the frame.
    """

    api_key: int
    api_version: int
    correlation_id: int
    client_id: str | None
    body_at: int


class Response(NamedTuple, Generic[_MessageT]):
    """A response with the correlation id of its request."""

    correlation_id: int
    message: _MessageT


def read_request_header(frame: bytes) -> RequestHeader:
    """Read the header of a request, even of an unknown API or version.

    For an unknown API, the body is assumed to begin after the client id, because the codec cannot
    know whether the header has tagged fields.

    Raises:
        MalformedKafkaMessageError: the frame has no valid request header.
    """
    try:
        key, version, correlation_id, length = _REQUEST.unpack_from(frame)
        at = _REQUEST.size
        client_id = None
        if length >= 0:
            client_id = frame[at : at + length].decode()
            at += length
        api = APIS.get(key)
        if api is not None and api.is_flexible(version):
            tags = frame[at]
            at += 1
            if tags:
                at = skip_tags(frame, at, len(frame), tags)
    except (struct.error, IndexError, UnicodeDecodeError, VarintError) as error:
        problem = f"the data is not the header of a request: {error}"
        raise MalformedKafkaMessageError("RequestHeader", "", problem) from None
    if at > len(frame):
        raise MalformedKafkaMessageError("RequestHeader", "client_id", "it is longer than the data")
    return RequestHeader(key, version, correlation_id, client_id, at)


def decode_request(
    frame: bytes, header: RequestHeader | None = None, *, entries_max: int = ENTRIES_MAX
) -> Any:
    """Decode the message of a request.

    Args:
        frame: the frame without its length.
        header: the result of ``read_request_header``, if it was called before.
        entries_max: the maximum total number of array entries.

    Raises:
        UnsupportedKafkaVersionError: the codec does not know the API, or that version of it. A
            broker responds to ApiVersions with this error in version 0, and closes the connection
            for any other API.
        MalformedKafkaMessageError: the bytes are not that message.
    """
    key, version, _, _, at = header or read_request_header(frame)
    request = find_api(key, version).request
    return decode_message(request, frame, version, at, entries_max=entries_max)


def encode_request(
    message: tuple[Any, ...], version: int, correlation_id: int, client_id: str | None = None
) -> bytes:
    """Encode a request as a whole frame, its length included.

    Raises:
        InvalidKafkaMessageError, UnsupportedKafkaVersionError: as ``encode_message`` does.
    """
    api = api_of_message(type(message))
    name = b"" if client_id is None else client_id.encode()
    parts = encode_parts(message, version, b"")
    header = name + b"\0" * api.is_flexible(version)
    length = _REQUEST.size + len(header) + sum(map(len, parts))
    name_length = -1 if client_id is None else len(name)
    try:
        parts[0] = (
            _REQUEST_FRAME.pack(length, api.key, version, correlation_id, name_length) + header
        )
    except struct.error as error:
        raise InvalidKafkaMessageError("RequestHeader", "", str(error)) from None
    return b"".join(parts)


def decode_response(
    message: type[_MessageT],
    frame: bytes | memoryview,
    version: int,
    *,
    entries_max: int = ENTRIES_MAX,
) -> Response[_MessageT]:
    """Decode a response, using the message class and version that match the request.

    A broker that does not know a version of ApiVersions responds in version 0; that is decoded too.

    Raises:
        MalformedKafkaMessageError: the bytes are not that message.
        UnsupportedKafkaVersionError: the codec does not know the version.
    """
    api = api_of_message(message)
    if api.key == API_VERSIONS and frame[_ERROR_AT : _ERROR_AT + 2] == _UNSUPPORTED:
        version = 0
    try:
        (correlation_id,) = _LENGTH.unpack_from(frame)
        at = _LENGTH.size
        if _has_tags(api, version):
            at = skip_tags(frame, at + 1, len(frame), frame[at])
    except struct.error, IndexError, VarintError:
        problem = "the data is not the header of a response"
        raise MalformedKafkaMessageError("ResponseHeader", "", problem) from None
    body = decode_message(message, frame, version, at, entries_max=entries_max)
    return Response(correlation_id, body)


def encode_response(message: tuple[Any, ...], version: int, correlation_id: int) -> bytes:
    """Encode a response as a whole frame, its length included.

    Raises:
        InvalidKafkaMessageError, UnsupportedKafkaVersionError: as ``encode_message`` does.
    """
    parts = encode_parts(message, version, b"")
    header = _TAGGED_RESPONSE if _has_tags(api_of_message(type(message)), version) else _RESPONSE
    length = header.size - _LENGTH_BYTES + sum(map(len, parts))
    parts[0] = header.pack(length, correlation_id)
    return b"".join(parts)


def _has_tags(api: Api, version: int) -> bool:
    """Whether the header of a response has a tagged section."""
    return api.is_flexible(version) and api.key != API_VERSIONS


class FrameDecoder:
    """Splits one direction of a connection into frames, without their lengths. Not thread-safe.

    A frame that comes in pieces is copied once. After an error the stream is out of sync: every
    later call raises the same error again.

    Attributes:
        pending_bytes: The number of buffered bytes that belong to an incomplete frame.
    """

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._partial_length = b""
        self._partial_body: ChunkBuffer | None = None
        self.pending_bytes = 0
        self._error: KafkaFrameError | None = None

    def receive(self, data: bytes | memoryview) -> list[bytes]:
        """Consume the next bytes of the stream, and return the frames that they complete.

        Raises:
            KafkaFrameError: a frame declares more than ``frame_bytes_max``, or fewer than 4 bytes.
                Frames before it in the same ``data`` are not delivered.
        """
        if self.pending_bytes:
            return self._continue_frame(data)
        frames, left_bytes = _split_frames(data, self.frame_bytes_max)
        if left_bytes:
            self._begin_frame(memoryview(data)[-left_bytes:])
        return frames

    def _begin_frame(self, data: memoryview) -> None:
        self.pending_bytes = len(data)
        if len(data) < _LENGTH_BYTES:
            self._partial_length = bytes(data)
            return
        (length,) = _LENGTH.unpack_from(data)
        if not _LENGTH_MIN <= length <= self.frame_bytes_max:
            self._error = KafkaFrameError(length, self.frame_bytes_max)
            raise self._error
        self._partial_body = ChunkBuffer(length)
        self._partial_body.add(bytes(data[_LENGTH_BYTES:]))

    def _continue_frame(self, data: bytes | memoryview) -> list[bytes]:
        if self._error is not None:
            raise self._error
        body = self._partial_body
        if body is not None and len(data) < body.missing:
            body.add(bytes(data))
            self.pending_bytes += len(data)
            return []
        self.pending_bytes, self._partial_body = 0, None
        if body is None:
            return self.receive(self._partial_length + data)
        view, at = memoryview(data), body.missing
        return [body.finish(view[:at]), *self.receive(view[at:])]


def split_frames(data: bytes | memoryview, bytes_max: int) -> tuple[list[bytes], int]:
    """Return the leading valid frames, and the size of the rest. The accelerator has a twin."""
    frames, at, end = [], 0, len(data)
    while (start := at + _LENGTH_BYTES) <= end:
        (length,) = _LENGTH.unpack_from(data, at)
        if not _LENGTH_MIN <= length <= bytes_max or start + length > end:
            break
        at = start + length
        frames.append(bytes(data[start:at]))
    return frames, end - at


_split_frames = accelerated(split_frames)
