"""The exceptions of this package, which share one base class.

The place where an error is raised shows which side is at fault. A broker responds to an undecodable
request with ``error.code``, and continues. A client closes the connection after an undecodable
response, because it cannot interpret the following bytes.
"""

from __future__ import annotations

import copyreg
from typing import Any

from streambus_protocol._error_code import ErrorCode


class ProtocolError(Exception):
    """The base class: bytes or values violate the protocol.

    Attributes:
        code: the error code that a broker responds with.
    """

    code: ErrorCode = ErrorCode.MALFORMED_REQUEST

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the error with its message and attributes."""
        return copyreg.__newobj__, (type(self), *self.args), self.__dict__  # type: ignore[attr-defined]  # its stubs miss it

    @property
    def retriable(self) -> bool:
        """Whether a retry may succeed."""
        return self.code.retriable


class MalformedFrameError(ProtocolError):
    """A frame's header contradicts itself; the stream cannot be read any further."""


class FrameTooLargeError(ProtocolError):
    """A frame declares more bytes than the receiver accepts; nothing of it was buffered.

    Attributes:
        length_bytes: the frame's declared length.
        limit_bytes: the receiver's limit at this point of the connection.
    """

    code = ErrorCode.FRAME_TOO_LARGE

    def __init__(self, length_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"a frame of {length_bytes} bytes is over the limit of {limit_bytes} bytes: "
            "send smaller requests, or raise the limit at the receiver"
        )
        self.length_bytes = length_bytes
        self.limit_bytes = limit_bytes


class MalformedMessageError(ProtocolError):
    """A body does not match its declared type and version.

    Attributes:
        message_type: the name of the message.
        where: the path of the field, such as ``partitions[2].offset``.
    """

    def __init__(self, message_type: str, where: str, problem: str) -> None:
        super().__init__(f"{message_type}{'.' + where if where else ''}: {problem}")
        self.message_type = message_type
        self.where = where


class UnsupportedApiError(ProtocolError):
    """A frame asks for an API number that this side does not know."""

    code = ErrorCode.UNSUPPORTED_API

    def __init__(self, api: int) -> None:
        super().__init__(f"API {api} is unknown here: upgrade this side, or do not use it")
        self.api = api


class UnsupportedVersionError(ProtocolError):
    """The peers share no version of an API, or a frame uses an unsupported version."""

    code = ErrorCode.UNSUPPORTED_VERSION

    def __init__(self, api: str, asked: str, supported: str) -> None:
        super().__init__(f"{api}: {asked} is not supported, {supported} is: upgrade the older side")
        self.api = api


class BatchError(ProtocolError):
    """The base class of errors in record batches."""

    code = ErrorCode.CORRUPT_BATCH


class CorruptBatchError(BatchError):
    """A batch is truncated, fails its checksum, or has columns that do not match its header."""


class UnsupportedBatchError(BatchError):
    """A batch has a magic number, a flag or a reserved field that this version does not know."""

    code = ErrorCode.UNSUPPORTED_VERSION


class UnsupportedCodecError(BatchError):
    """A batch names a compression codec that does not exist."""

    code = ErrorCode.UNSUPPORTED_CODEC

    def __init__(self, codec: object) -> None:
        super().__init__(f"codec {codec!r} is unknown: use none, gzip, snappy, lz4 or zstd")
        self.codec = codec


class BatchTooLargeError(BatchError):
    """A batch, compressed or not, is larger than the limit.

    Attributes:
        size_bytes: the size that was found or declared.
        limit_bytes: the limit.
    """

    code = ErrorCode.MESSAGE_TOO_LARGE

    def __init__(self, what: str, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"{what} of {size_bytes} bytes is over the limit of {limit_bytes} bytes")
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class InvalidRecordError(ProtocolError):
    """A record to be encoded is invalid; nothing was encoded."""

    code = ErrorCode.INVALID_REQUEST
