"""Encodes and decodes message bodies; each encoder and decoder is compiled on first use."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from streambus_protocol.kafka._apis import api_of_message
from streambus_protocol.kafka._decoder import (
    CutShortError,
    DecoderCompiler,
    NullError,
    TooManyEntriesError,
)
from streambus_protocol.kafka._encoder import EncoderCompiler, NotInVersionError, UuidLengthError
from streambus_protocol.kafka._varint import VarintError
from streambus_protocol.kafka.errors import InvalidKafkaMessageError, MalformedKafkaMessageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_protocol.kafka._source import SourceBuilder

_MessageT = TypeVar("_MessageT", bound=tuple[Any, ...])

ENTRIES_MAX = 500_000
"""The maximum total number of array entries and tagged fields in a message.

In a response, the entries of numeric arrays are not counted.
"""

_DECODE_ERRORS = (
    *(IndexError, struct.error, UnicodeDecodeError, VarintError),
    *(CutShortError, NullError, TooManyEntriesError),
)
_ENCODE_ERRORS = (
    *(struct.error, TypeError, ValueError, AttributeError, OverflowError),
    *(NotInVersionError, UuidLengthError),
)
_PROBLEMS: dict[type[Exception], str] = {
    IndexError: "the data ends before this field",
    struct.error: "the data ends before this field",
    CutShortError: "it is longer than the data",
    NullError: "it is null, which this version does not allow",
    TooManyEntriesError: "the message has more entries than the limit allows",
    NotInVersionError: "this version lacks the field: leave the default, or use a newer version",
    UuidLengthError: "an id must have 16 bytes",
}


class CompiledCodec:
    """A generated encoder or decoder, with its source, which maps a failing line to a field."""

    __slots__ = ("name", "run", "source")

    def __init__(self, name: str, source: SourceBuilder) -> None:
        self.name = name
        self.source = source
        self.run: Callable[..., Any] = source.compile()


_decoders: dict[tuple[type[tuple[Any, ...]], int], CompiledCodec] = {}
_encoders: dict[tuple[type[tuple[Any, ...]], int], CompiledCodec] = {}


def decoder_of(message: type[tuple[Any, ...]], version: int) -> CompiledCodec:
    """The decoder of a message in one version.

    Raises:
        UnsupportedKafkaVersionError: the codec does not know the version.
    """
    found = _decoders.get((message, version))
    if found is None:
        api = api_of_message(message)
        api.check(version)
        flexible, is_request = api.is_flexible(version), message is api.request
        source = DecoderCompiler(message, version, flexible=flexible, is_request=is_request).source
        found = _decoders[message, version] = CompiledCodec(f"{message.__name__} {version}", source)
    return found


def encoder_of(message: type[tuple[Any, ...]], version: int) -> CompiledCodec:
    """The encoder of a message in one version.

    Raises:
        UnsupportedKafkaVersionError: the codec does not know the version.
    """
    found = _encoders.get((message, version))
    if found is None:
        api = api_of_message(message)
        api.check(version)
        flexible = api.is_flexible(version)
        source = EncoderCompiler(message, version, flexible=flexible).source
        found = _encoders[message, version] = CompiledCodec(f"{message.__name__} {version}", source)
    return found


def decode_message(
    message: type[_MessageT],
    data: bytes | bytearray | memoryview,
    version: int,
    position: int = 0,
    *,
    entries_max: int = ENTRIES_MAX,
) -> _MessageT:
    """Decode a body.

    Args:
        message: the class of the message, such as ``FetchRequest``.
        data: the bytes that hold the body; records in the message are views into them.
        version: the API's version.
        position: where the body begins. Bytes after it are ignored, as Kafka ignores them.
        entries_max: the maximum total number of array entries.

    Raises:
        MalformedKafkaMessageError: the bytes are not that message; the error names the field.
        UnsupportedKafkaVersionError: the codec does not know the version.
    """
    decoder = _decoders.get((message, version)) or decoder_of(message, version)
    if type(data) is not bytes:
        data = bytes(data)
    try:
        decoded: _MessageT = decoder.run(data, position, entries_max)[0]
    except _DECODE_ERRORS as error:
        field = decoder.source.field_at(error.__traceback__)
        problem = _PROBLEMS.get(type(error)) or str(error)
        raise MalformedKafkaMessageError(decoder.name, field, problem) from None
    return decoded


def encode_message(message: tuple[Any, ...], version: int) -> bytes:
    """Encode a body.

    Raises:
        InvalidKafkaMessageError: a field has a value of a wrong type or out of its range, or the
            version cannot carry it. The error names the field.
        UnsupportedKafkaVersionError: the codec does not know the version.
    """
    return b"".join(encode_parts(message, version, b""))


def encode_parts(message: tuple[Any, ...], version: int, header: bytes) -> list[bytes]:
    """Encode a body as a list of byte strings that starts with ``header``.

    Raises the same errors as ``encode_message``.
    """
    kind = type(message)
    encoder = _encoders.get((kind, version)) or encoder_of(kind, version)
    parts = [header]
    try:
        encoder.run(message, parts)
    except _ENCODE_ERRORS as error:
        _raise_encode_error(encoder, error)
    return parts


def _raise_encode_error(encoder: CompiledCodec, error: Exception) -> NoReturn:
    field = encoder.source.field_at(error.__traceback__)
    problem = str(error)
    if isinstance(error, TypeError | AttributeError):
        problem = f"a value of a wrong type: {error}"
    elif not isinstance(error, struct.error):
        problem = _PROBLEMS.get(type(error), problem)
    raise InvalidKafkaMessageError(encoder.name, field, problem) from None
