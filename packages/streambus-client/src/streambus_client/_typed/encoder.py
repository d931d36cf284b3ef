"""Converts a producer's keys and values to bytes."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import encode_str
from streambus_client._codecs.advice import advice
from streambus_client._codecs.base import SchemaCodec
from streambus_client._codecs.evolution import with_outline
from streambus_client._codecs.topic import RAW, unwrap
from streambus_client._typed.registry import Registration, register, writer_for
from streambus_client._typed.unset import UNSET_HEADER, describe_unset, tracks_unset, with_unset
from streambus_client.errors import EncodeError, SchemaRegistryError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_client._arguments import FlatHeaders
    from streambus_client._codecs.base import Codec, Schema
    from streambus_client._codecs.topic import Topic
    from streambus_client._network.operations import Operation, Session
    from streambus_client._types import HeadersLike


class Encoder:
    """Encodes the records of one typed topic for one producer; call `register` first."""

    def __init__(self, topic: Topic[Any, Any]) -> None:
        self.topic = topic
        self.key = _PartEncoder(topic.name, "key", topic._key)
        self.value = _PartEncoder(topic.name, "value", topic._value)
        self.tracks_unset = tracks_unset(self.value.codec)

    def headers(
        self, value: Any, data: bytes | None, given: HeadersLike | None
    ) -> HeadersLike | None:
        """Add the unset fields of a value, which was encoded as ``data``, to its headers."""
        return with_unset(given, self._unset(value, data))

    def header_column(
        self, values: Iterable[Any], encoded: Iterable[bytes | None]
    ) -> list[FlatHeaders | None] | None:
        """Like `headers`, for many values; None if no record needs a header."""
        found = list(map(self._unset, values, encoded)) if self.tracks_unset else []
        return [[UNSET_HEADER, each] if each else None for each in found] if any(found) else None

    def _unset(self, value: Any, data: bytes | None) -> bytes | None:
        return None if data is None else describe_unset(value, data[len(self.value.prefix) :])

    def register(
        self, session: Session, frames: dict[tuple[str, Schema], Registration], deadline: float
    ) -> Operation[None]:
        """Register the topic's schemas; ``frames`` caches the results by subject and schema."""
        for part in (self.key, self.value):
            codec, subject = part.codec, f"{self.topic.name}-{part.name}"
            if not isinstance(codec, SchemaCodec) or codec._schema is None:
                continue
            schema = _outlined(codec)
            if (subject, schema) not in frames:
                try:
                    frames[subject, schema] = yield from register(
                        session, subject, codec, deadline, self.topic._on_replace
                    )
                except SchemaRegistryError as error:
                    error.add_note(f"while registering the schema of subject {subject!r}")
                    raise
            frame, wider = frames[subject, schema]
            part.write_with(frame, codec if wider is None else writer_for(codec, wider))


@lru_cache(maxsize=256)
def _outlined(codec: SchemaCodec[Any]) -> Schema:
    """Identify a codec's registration; different classes can have the same plain schema."""
    assert codec._schema is not None
    return with_outline(codec._schema, codec._class_outline())


class _PartEncoder:
    """Encodes either the keys or the values."""

    def __init__(self, topic: str, name: str, codec: Codec[Any]) -> None:
        self.name = name
        self.codec, self._nullable = unwrap(codec)
        self.prefix = b""
        self._encode = self.codec.encode
        self._topic = topic
        self._takes_str = name == "key" and codec is RAW  # as with a plain topic name

    def write_with(self, frame: bytes, writer: SchemaCodec[Any]) -> None:
        self.prefix = frame + writer._preamble
        self._encode = writer._encode_key if self.name == "key" else writer.encode

    def encode(self, value: Any) -> bytes | None:
        try:
            if value is None:
                if self._nullable:
                    return None
                raise ValueError(
                    f"got None; pass a {self.name}, or declare {self.name}=Nullable(...)"
                )
            data = self._encode(encode_str("key", value) if self._takes_str else value)
            if not isinstance(data, bytes):
                raise TypeError(f"the codec returned {type(data).__name__}, not bytes")
        except Exception as error:
            remedies = advice(getattr(self.codec, "_type", None))
            problem = f"cannot be encoded for topic {self._topic!r}: {error}{remedies}"
            raise EncodeError(self.name, problem) from error
        return self.prefix + data
