"""The codec for generated Protobuf classes.

In Confluent's framing, the schema id names a file. The *message indexes* that follow select a
message in it: a count and a path of positions, all zigzag varints. A count of 0 means ``[0]``.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.base import Schema, SchemaCodec, check_instance, import_extra

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_client._codecs.base import Outline

_BUILT_IN = ("google/protobuf/", "google/type/", "confluent/")
"""Imports that the registry resolves without a reference."""


def is_message(cls: Any) -> bool:
    """Whether a type is a generated Protobuf class."""
    return isinstance(cls, type) and hasattr(cls, "DESCRIPTOR") and hasattr(cls, "FromString")


class Protobuf(SchemaCodec[Any]):
    """Reads and writes messages of one generated class."""

    def __init__(self, cls: Any) -> None:
        self._class = cls
        self._schema = _schema_of(cls.DESCRIPTOR.file)
        self._preamble = self._indexes_in(self._schema)[0]

    def encode(self, value: Any, /) -> bytes:
        check_instance(value, self._class)
        data: bytes = value.SerializeToString(deterministic=True)  # equal keys, equal partitions
        return data

    def decode(self, data: bytes, /) -> Any:
        return self._class.FromString(data)

    def _reader(self, writer: Schema) -> Callable[[bytes], Any]:
        accepted = self._indexes_in(writer)

        def read(data: bytes) -> Any:
            for indexes in accepted:
                if data.startswith(indexes):
                    return self.decode(data[len(indexes) :])
            # Protobuf would parse most other messages without complaint.
            raise ValueError(f"the message's type is not {self._class.DESCRIPTOR.full_name}")

        return read

    def _writer(self, wider: Schema) -> Protobuf:
        writer = Protobuf(self._class)
        writer._preamble = self._indexes_in(wider)[0]
        return writer

    def _outline_of(self, schema: Schema) -> Outline:
        outline: Outline = {}
        messages = [(each.name, each) for each in parse_file(schema).message_type]
        for name, message in messages:
            messages += ((f"{name}.{each.name}", each) for each in message.nested_type)
            for field in message.field:
                kind = field.Type.Name(field.type).removeprefix("TYPE_").lower()
                found = outline[f"{field.number} of {name}"] = [{"type": kind}]
                if field.label == field.LABEL_REPEATED:
                    found.append({"type": "list"})
        return outline

    def _indexes_in(self, schema: Schema) -> list[bytes]:
        """Return the encodings of this class's message indexes in a file, shortest first."""
        file = parse_file(schema)
        paths = dict(_message_paths(file.message_type, file.package, ()))
        path = paths.get(self._class.DESCRIPTOR.full_name)
        if path is None:
            return []
        encoded = b"".join(map(_zigzag, (len(path), *path)))
        return [b"\0", encoded] if path == (0,) else [encoded]


def parse_file(schema: Schema) -> Any:
    """Return the ``FileDescriptorProto`` of a schema."""
    descriptors = import_extra("google.protobuf.descriptor_pb2", "protobuf", "Protobuf")
    return descriptors.FileDescriptorProto.FromString(base64.b64decode(schema.text))


def _schema_of(file: Any) -> Schema:
    imports = [each for each in file.dependencies if not each.name.startswith(_BUILT_IN)]
    references = tuple((each.name, _schema_of(each)) for each in imports)
    return Schema("PROTOBUF", base64.b64encode(file.serialized_pb).decode(), references)


def _message_paths(
    messages: Any, scope: str, parent: tuple[int, ...]
) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yield the full name and the path of each message, nested messages included."""
    for index, message in enumerate(messages):
        name, path = f"{scope}.{message.name}".lstrip("."), (*parent, index)
        yield name, path
        yield from _message_paths(message.nested_type, name, path)


def _zigzag(number: int) -> bytes:
    """Encode a non-negative number as a zigzag varint."""
    from streambus_protocol.kafka import write_varint  # slow to import

    return write_varint(number << 1)
