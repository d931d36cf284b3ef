"""Whether a reader's Protobuf schema understands everything that a writer's schema writes. Pure.

Fields are matched by number, and messages by name: each record identifies its message type in the
writer's schema, so messages may be reordered. Types with the same wire encoding are interchangeable
(protobuf.dev, "Updating A Message Type"). These changes are incompatible:

- a type with another wire encoding, or a number, enum or flag that is repeated in only one schema;
- a field removed from a ``oneof``, or several fields moved into the same ``oneof``;
- a required field that was added or removed;
- a removed message, or a changed package, which renames all messages;
- a field whose message type has another name; an imported type may change its file or package.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from google.protobuf.descriptor_pb2 import FieldDescriptorProto

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto

_F = FieldDescriptorProto
_WIRE_ENCODINGS = {
    _F.TYPE_INT32: "varint", _F.TYPE_INT64: "varint", _F.TYPE_UINT32: "varint",
    _F.TYPE_UINT64: "varint", _F.TYPE_BOOL: "varint", _F.TYPE_ENUM: "varint",
    _F.TYPE_SINT32: "zigzag", _F.TYPE_SINT64: "zigzag",
    _F.TYPE_FIXED32: "four bytes", _F.TYPE_SFIXED32: "four bytes",
    _F.TYPE_FIXED64: "eight bytes", _F.TYPE_SFIXED64: "eight bytes",
    _F.TYPE_FLOAT: "float", _F.TYPE_DOUBLE: "double",
    _F.TYPE_STRING: "text", _F.TYPE_BYTES: "text",
    _F.TYPE_MESSAGE: "message", _F.TYPE_GROUP: "group",
}  # fmt: skip
"""The wire encoding of each field type. Types with the same encoding are interchangeable."""
_LAST_VALUE_WINS = frozenset({"text", "message"})
"""Encodings that may switch between repeated and singular; the last value wins."""


class _Message(NamedTuple):
    """A message, its name within its package, and whether it is the entry of a map field."""

    local_name: str
    descriptor: DescriptorProto
    is_map: bool


def find_incompatibilities(
    reader: Sequence[FileDescriptorProto], writer: Sequence[FileDescriptorProto]
) -> list[str]:
    """List the data that the reader would miss or misinterpret.

    Args:
        reader: The reader's file, followed by its imports.
        writer: The writer's file, followed by its imports.
    """
    if reader[0].package != writer[0].package:
        was, now = (each[0].package or "none" for each in (writer, reader))
        return [f"the package changed from {was} to {now}"]
    reader_messages, writer_messages = _index_messages(reader), _index_messages(writer)
    pending = [
        (name, name) for name, each in _index_messages(writer[:1]).items() if not each.is_map
    ]
    seen, found = set(pending), []
    while pending:
        names = pending.pop(0)
        now, was = reader_messages.get(names[0]), writer_messages.get(names[1])
        if now is None or was is None:
            found.append(f"message {names[1]} is gone")
            continue
        found += _compare_messages(now.descriptor, was.descriptor, names[1])
        numbers = {each.number: each for each in now.descriptor.field}
        for field in was.descriptor.field:
            reader_field = numbers.get(field.number)
            if reader_field is not None and reader_field.type == field.type == _F.TYPE_MESSAGE:
                pair = (reader_field.type_name[1:], field.type_name[1:])
                new_type, old_type = reader_messages[pair[0]], writer_messages[pair[1]]
                if new_type.local_name != old_type.local_name and not (
                    new_type.is_map and old_type.is_map
                ):
                    found.append(
                        f"{names[1]}.{field.name} = {field.number}: the message type changed"
                        f" from {pair[1]} to {pair[0]}"
                    )
                if pair not in seen:
                    seen.add(pair)
                    pending.append(pair)
    return found


def _index_messages(files: Iterable[FileDescriptorProto]) -> dict[str, _Message]:
    """All messages by their full names."""
    found = {}
    for file in files:
        package = f"{file.package}." if file.package else ""
        pending = [(each.name, each) for each in file.message_type]
        while pending:
            name, message = pending.pop(0)
            found[package + name] = _Message(name, message, message.options.map_entry)
            pending += [(f"{name}.{each.name}", each) for each in message.nested_type]
    return found


def _compare_messages(reader: DescriptorProto, writer: DescriptorProto, name: str) -> Iterator[str]:
    """Compare the fields of a message."""
    reader_oneofs, writer_oneofs = _Oneofs(reader), _Oneofs(writer)
    numbers = {each.number: each for each in reader.field}
    known = {each.number for each in writer.field}
    retained_oneofs = {
        *reader_oneofs.members,
        *(writer_oneofs.of[each] for each in numbers if each in writer_oneofs.of),
    }
    for field in writer.field:
        reader_field, oneof = numbers.get(field.number), writer_oneofs.of.get(field.number)
        location = f"{name}.{field.name} = {field.number}"
        if reader_field is not None:
            yield from _compare_fields(reader_field, field, location)
        elif field.label == _F.LABEL_REQUIRED:
            yield f"{location}: a required field is gone"
        if oneof in retained_oneofs and reader_field is None:
            yield f"{location}: the field was removed from oneof {oneof}"
    for field in reader.field:
        if field.label == _F.LABEL_REQUIRED and field.number not in known:
            yield f"{name}.{field.name} = {field.number}: a required field is new"
    for oneof, members in reader_oneofs.members.items():
        shared = [each for each in members if each in known]
        if len(shared) > 1 and len({writer_oneofs.of.get(each, each) for each in shared}) > 1:
            yield f"{name}: fields that could be set together share oneof {oneof} now"


class _Oneofs:
    """The ``oneof`` groups of a message, excluding those that proto3 ``optional`` generates.

    Attributes:
        of: Field number → the name of its ``oneof``.
        members: The field numbers in each ``oneof``.
    """

    def __init__(self, message: DescriptorProto) -> None:
        self.of: dict[int, str] = {}
        self.members: dict[str, list[int]] = {}
        for field in message.field:
            if field.HasField("oneof_index") and not field.proto3_optional:
                name = message.oneof_decl[field.oneof_index].name
                self.of[field.number] = name
                self.members.setdefault(name, []).append(field.number)


def _compare_fields(
    reader: FieldDescriptorProto, writer: FieldDescriptorProto, location: str
) -> Iterator[str]:
    """Yield the incompatibilities between the reader's and the writer's version of a field."""
    encoding = _WIRE_ENCODINGS[writer.type]
    if encoding != _WIRE_ENCODINGS[reader.type]:
        yield f"{location}: the type changed from {_type_name(writer)} to {_type_name(reader)}"
        return
    was, now = (each.label == _F.LABEL_REPEATED for each in (writer, reader))
    if was != now and encoding not in _LAST_VALUE_WINS:
        yield f"{location}: the field is {'no longer' if was else 'now'} repeated"
    was, now = (each.label == _F.LABEL_REQUIRED for each in (writer, reader))
    if was != now:
        yield f"{location}: the field is {'no longer' if was else 'now'} required"


def _type_name(field: FieldDescriptorProto) -> str:
    return str(field.type_name[1:] or _F.Type.Name(field.type).removeprefix("TYPE_").lower())
