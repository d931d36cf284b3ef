"""Encodes and decodes message bodies.

A message is a NamedTuple; its body is the msgpack array of its fields in their order, so that
encoding is one C call. A field added in a later version comes last, has a default and is
annotated with ``Since(version)``. Earlier versions omit that field, in requests, responses and
nested structures alike.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

import msgpack

from streambus_protocol._messages.apis import APIS
from streambus_protocol._wire.budget import (
    ELEMENTS_MAX,
    RESPONSE_ELEMENTS_MAX,
    SMALL_BYTES,
    TOTAL_ELEMENTS_MAX,
    check_budget,
)
from streambus_protocol._wire.decoder import MismatchError, compiled_decoder
from streambus_protocol._wire.diagnosis import find_fault
from streambus_protocol._wire.packing import pack_value
from streambus_protocol._wire.shape import ListShape, downgrade, message_shape, newest_version
from streambus_protocol.errors import MalformedMessageError

if TYPE_CHECKING:
    from collections.abc import Iterator

_PART_ENTRIES = 250
_MessageT = TypeVar("_MessageT", bound=tuple[Any, ...])
_RESPONSES = frozenset(api.response for api in APIS.values())


def encode_message(message: tuple[Any, ...], version: int) -> bytes:
    """Encode a message's body in ``version``, omitting the fields of later versions."""
    message_type = type(message)
    content: Any = message
    if version < _newest_version(message_type):
        content = downgrade(message_shape(message_type), message, version)
    return pack_value(content)


def encode_message_parts(message: tuple[Any, ...], version: int) -> Iterator[bytes]:
    """Yield the bytes of `encode_message` in parts, so that the caller can pause between them.

    The message's own lists are split; the lists inside their entries are not.
    """
    header = msgpack.Packer().pack_array_header
    fields = message_shape(type(message)).fields_in_version(version)
    yield header(len(fields))
    for field, value in zip(fields, message, strict=False):
        if isinstance(field.shape, ListShape):
            yield header(len(value))
            for start in range(0, len(value), _PART_ENTRIES):
                part = downgrade(field.shape, value[start : start + _PART_ENTRIES], version)
                yield pack_value(part)[len(header(len(part))) :]
        else:
            yield pack_value(downgrade(field.shape, value, version))


def decode_message(message_type: type[_MessageT], body: bytes, version: int) -> _MessageT:
    """Decode and check a body.

    Raises:
        MalformedMessageError: the body is not msgpack, has too many objects, or has the wrong
            number of fields for the version. Or a field has a wrong type or range; the error names
            the field.
    """
    entries_max = ELEMENTS_MAX
    try:
        if len(body) > SMALL_BYTES:
            if message_type in _RESPONSES:
                entries_max = RESPONSE_ELEMENTS_MAX
                check_budget(body, RESPONSE_ELEMENTS_MAX)
            elif len(body) > TOTAL_ELEMENTS_MAX:  # each object takes a byte or more
                check_budget(body)
        fields = msgpack.unpackb(body, max_array_len=entries_max, max_map_len=entries_max)
    except (ValueError, MemoryError, msgpack.UnpackException) as error:
        raise MalformedMessageError(message_type.__name__, "", f"not msgpack: {error}") from error
    try:
        message: _MessageT = compiled_decoder(message_type, version)(fields)
    except MismatchError:
        fault = find_fault(message_shape(message_type), fields, version)
        assert fault is not None, "the decoder refused a body in which find_fault sees no fault"
        raise MalformedMessageError(message_type.__name__, *fault) from None
    return message


@cache
def _newest_version(message_type: type[tuple[Any, ...]]) -> int:
    return newest_version(message_shape(message_type))
