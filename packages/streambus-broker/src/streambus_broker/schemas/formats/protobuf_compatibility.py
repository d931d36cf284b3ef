"""Whether a reader's Protobuf schema understands everything that a writer's schema writes. Pure.

Fields are matched by number, and messages by name: each record identifies its message type in the
writer's schema, so messages may be reordered. Types with the same wire encoding are interchangeable
(protobuf.dev, "Updating A Message Type"). These changes are incompatible:

- a type with another wire encoding, or a number, enum or flag that is repeated in only one schema;
- a field moved out of a ``oneof``, or several fields moved into the same ``oneof``;
- a required field that was added or removed;
- a removed message, or a changed package, which renames all messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from google.protobuf.descriptor_pb2 import FieldDescriptorProto

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto

    Messages = dict[str, DescriptorProto]

_F = FieldDescriptorProto
_FORMS = {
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
_LAST_COUNTS = frozenset({"text", "message"})
"""Encodings that may switch between repeated and singular; the last value wins."""


def unread(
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
    mine, theirs = _messages(reader), _messages(writer)
    waiting = [(name, name) for name in _messages(writer[:1])]
    seen, found = set(waiting), []
    while waiting:
        names = waiting.pop(0)
        now, was = mine.get(names[0]), theirs.get(names[1])
        if now is None or was is None:
            found.append(f"message {names[1]} is gone")
            continue
        found += _message(now, was, names[1])
        numbers = {each.number: each for each in now.field}
        for field in was.field:
            same = numbers.get(field.number)
            if same is not None and same.type == field.type == _F.TYPE_MESSAGE:
                pair = (same.type_name[1:], field.type_name[1:])
                if pair not in seen:
                    seen.add(pair)
                    waiting.append(pair)
    return found


def _messages(files: Iterable[FileDescriptorProto]) -> Messages:
    """All messages by their full names."""
    found: Messages = {}
    for file in files:
        waiting = [(f"{file.package}." if file.package else "", each) for each in file.message_type]
        while waiting:
            prefix, message = waiting.pop(0)
            found[f"{prefix}{message.name}"] = message
            waiting += [(f"{prefix}{message.name}.", each) for each in message.nested_type]
    return found


def _message(reader: DescriptorProto, writer: DescriptorProto, name: str) -> Iterator[str]:
    """Compare the fields of a message."""
    mine, theirs = _Oneofs(reader), _Oneofs(writer)
    numbers = {each.number: each for each in reader.field}
    known = {each.number for each in writer.field}
    staying = {*mine.members, *(theirs.of[each] for each in mine.of if each in theirs.of)}
    for field in writer.field:
        same, choice = numbers.get(field.number), theirs.of.get(field.number)
        place = f"{name}.{field.name} = {field.number}"
        if same is not None:
            yield from _field(same, field, place)
        elif field.label == _F.LABEL_REQUIRED:
            yield f"{place}: a required field is gone"
        if choice in staying and field.number not in mine.of:
            yield f"{place}: the field left oneof {choice}"
    for field in reader.field:
        if field.label == _F.LABEL_REQUIRED and field.number not in known:
            yield f"{name}.{field.name} = {field.number}: a required field is new"
    for choice, members in mine.members.items():
        met = [each for each in members if each in known]
        if len(met) > 1 and len({theirs.of.get(each, each) for each in met}) > 1:
            yield f"{name}: fields that could be set together share oneof {choice} now"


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


def _field(reader: FieldDescriptorProto, writer: FieldDescriptorProto, place: str) -> Iterator[str]:
    """Yield the incompatibilities between the reader's and the writer's version of a field."""
    form = _FORMS[writer.type]
    if form != _FORMS[reader.type]:
        yield f"{place}: the type changed from {_type(writer)} to {_type(reader)}"
        return
    if form == "message" and _type(reader) != _type(writer):
        yield f"{place}: the message type changed from {_type(writer)} to {_type(reader)}"
    was, now = (each.label == _F.LABEL_REPEATED for each in (writer, reader))
    if was != now and form not in _LAST_COUNTS:
        yield f"{place}: the field is {'no longer' if was else 'now'} repeated"
    was, now = (each.label == _F.LABEL_REQUIRED for each in (writer, reader))
    if was != now:
        yield f"{place}: the field is {'no longer' if was else 'now'} required"


def _type(field: FieldDescriptorProto) -> str:
    return str(field.type_name[1:] or _F.Type.Name(field.type).removeprefix("TYPE_").lower())
