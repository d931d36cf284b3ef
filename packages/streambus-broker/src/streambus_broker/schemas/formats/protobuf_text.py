"""Converts a Protobuf file descriptor back to ``.proto`` source text."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from google.protobuf import text_format
from google.protobuf.descriptor_pb2 import FieldDescriptorProto

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from google.protobuf.descriptor_pb2 import (
        DescriptorProto,
        EnumDescriptorProto,
        FileDescriptorProto,
        ServiceDescriptorProto,
    )

_F = FieldDescriptorProto
_LABELS = {_F.LABEL_REQUIRED: "required ", _F.LABEL_REPEATED: "repeated "}
_FIELD_END, _ENUM_END = 2**29, 2**31
"""The exclusive upper bounds of field numbers and enum values."""


def to_text(file: FileDescriptorProto) -> str:
    """Write a descriptor as a ``.proto`` file."""
    return "\n".join(_file(file)) + "\n"


def _file(file: FileDescriptorProto) -> Iterator[str]:
    if file.syntax == "editions":
        from google.protobuf.descriptor_pb2 import Edition

        yield f'edition = "{Edition.Name(file.edition).removeprefix("EDITION_")}";'
    else:
        yield f'syntax = "{file.syntax or "proto2"}";'
    if file.package:
        yield f"package {file.package};"
    for index, name in enumerate(file.dependency):
        kind = "public " if index in file.public_dependency else ""
        kind = "weak " if index in file.weak_dependency else kind
        yield f"import {kind}{_quote(name)};"
    yield from (f"option {each};" for each in _format_options(file.options))
    printer = _MessagePrinter(file.syntax)
    for message in file.message_type:
        yield from printer.message(message, "")
    for enum in file.enum_type:
        yield from _format_enum(enum, "", printer)
    yield from printer.extensions(file.extension, "")
    for service in file.service:
        yield from _format_service(service)


def _quote(text: str | bytes) -> str:
    data = text.encode() if isinstance(text, str) else text
    escaped = "".join(
        chr(each) if 32 <= each < 127 and each not in b'"\\' else f"\\{each:03o}" for each in data
    )
    return f'"{escaped}"'


def _format_options(options: Any, extra: Iterable[str] = ()) -> list[str]:
    """Format options as ``name = value``; ``extra`` has those stored in other descriptor fields."""
    found = list(extra)
    for field, value in options.ListFields():
        name = f"(.{field.full_name})" if field.is_extension else field.name
        for each in value if field.is_repeated else [value]:
            if field.message_type is not None:
                inner = text_format.MessageToString(each, as_one_line=True)
                found.append(f"{name} = {{ {inner} }}")
            elif field.enum_type is not None:
                found.append(f"{name} = {field.enum_type.values_by_number[each].name}")
            elif isinstance(each, bool):
                found.append(f"{name} = {str(each).lower()}")
            elif isinstance(each, (str, bytes)):
                found.append(f"{name} = {_quote(each)}")
            else:
                found.append(f"{name} = {each}")
    return found


def _bracket_options(options: list[str]) -> str:
    return f" [{', '.join(options)}]" if options else ""


def _format_ranges(ranges: Iterable[tuple[int, int]], end: int) -> str:
    """Format inclusive ranges."""
    return ", ".join(
        str(first) if first == last else f"{first} to {'max' if last >= end - 1 else last}"
        for first, last in ranges
    )


def _json_name(name: str) -> str:
    """A field's default JSON name."""
    first, *others = name.split("_")
    return first + "".join(each[:1].upper() + each[1:] for each in others)


class _MessagePrinter:
    """Writes messages of a file.

    Args:
        syntax: ``proto3``, ``editions``, or anything else for proto2.
    """

    def __init__(self, syntax: str) -> None:
        self._is_proto2 = syntax not in ("proto3", "editions")  # proto2 requires field labels
        self._is_edition = syntax == "editions"

    def reserved(self, names: Iterable[str]) -> str:
        """Format a ``reserved`` statement; Protobuf editions require unquoted names."""
        return f"reserved {', '.join(names if self._is_edition else map(_quote, names))};"

    def message(self, message: DescriptorProto, indent: str) -> Iterator[str]:
        """Write a message."""
        yield f"{indent}message {message.name} {{"
        yield from self._body(message, f"{indent}  ")
        yield f"{indent}}}"

    def _body(self, message: DescriptorProto, indent: str) -> Iterator[str]:
        """Write the body of a message.

        Records identify a nested message by its index, and maps and groups also take an index. So
        nested messages keep their original order relative to those fields.
        """
        yield from (f"{indent}option {each};" for each in _format_options(message.options))
        for enum in message.enum_type:
            yield from _format_enum(enum, indent, self)
        remaining = list(message.nested_type)
        generated = {
            each.type_name.split(".")[-1]
            for each in message.field
            if _generates_nested_type(each, remaining)
        }
        done: set[int] = set()
        for field in message.field:
            if field.type_name.split(".")[-1] in generated:
                while remaining and remaining[0].name not in generated:
                    yield from self.message(remaining.pop(0), indent)
                del remaining[:1]
            if not field.HasField("oneof_index") or field.proto3_optional:
                yield from self._field(field, indent, message)
            elif field.oneof_index not in done:
                done.add(field.oneof_index)
                oneof = message.oneof_decl[field.oneof_index]
                yield f"{indent}oneof {oneof.name} {{"
                yield from (f"{indent}  option {each};" for each in _format_options(oneof.options))
                for each in message.field:
                    if each.HasField("oneof_index") and each.oneof_index == field.oneof_index:
                        yield from self._field(each, f"{indent}  ", message)
                yield f"{indent}}}"
        for nested in remaining:
            yield from self.message(nested, indent)
        for each in message.extension_range:
            text = _format_ranges([(each.start, each.end - 1)], _FIELD_END)
            yield f"{indent}extensions {text}{_bracket_options(_format_options(each.options))};"
        if message.reserved_range:
            pairs = [(each.start, each.end - 1) for each in message.reserved_range]
            yield f"{indent}reserved {_format_ranges(pairs, _FIELD_END)};"
        if message.reserved_name:
            yield f"{indent}{self.reserved(message.reserved_name)}"
        yield from self.extensions(message.extension, indent)

    def extensions(self, fields: Iterable[FieldDescriptorProto], indent: str) -> Iterator[str]:
        """Write fields that extend other messages."""
        for field in fields:
            yield f"{indent}extend {field.extendee} {{"
            yield from self._field(field, f"{indent}  ", None)
            yield f"{indent}}}"

    def _field(
        self, field: FieldDescriptorProto, indent: str, message: DescriptorProto | None
    ) -> Iterator[str]:
        extra = []
        if field.HasField("default_value"):
            value = field.default_value
            if field.type == _F.TYPE_STRING:
                value = _quote(value)
            elif field.type == _F.TYPE_BYTES:  # escaped already
                value = f'"{value}"'
            extra.append(f"default = {value}")
        if field.HasField("json_name") and field.json_name != _json_name(field.name):
            extra.append(f"json_name = {_quote(field.json_name)}")
        end = f" = {field.number}{_bracket_options(_format_options(field.options, extra))}"
        entry = None if message is None else _find_map_entry(field, message.nested_type)
        if entry is not None:
            key, value_type = map(_type_name, entry.field)
            yield f"{indent}map<{key}, {value_type}> {field.name}{end};"
            return
        label = _LABELS.get(field.label, "")
        in_oneof = field.HasField("oneof_index") and not field.proto3_optional
        if field.proto3_optional or (self._is_proto2 and not label and not in_oneof):
            label = "optional "
        if field.type == _F.TYPE_GROUP and message is not None:
            name = field.type_name.split(".")[-1]
            yield f"{indent}{label}group {name}{end} {{"
            yield from self._body(
                next(e for e in message.nested_type if e.name == name), f"{indent}  "
            )
            yield f"{indent}}}"
            return
        yield f"{indent}{label}{_type_name(field)} {field.name}{end};"


def _find_map_entry(
    field: FieldDescriptorProto, nested: Iterable[DescriptorProto]
) -> DescriptorProto | None:
    """Return the generated entry message of a map field; None for other fields."""
    name = field.type_name.split(".")[-1] if field.type == _F.TYPE_MESSAGE else ""
    return next((each for each in nested if each.options.map_entry and each.name == name), None)


def _generates_nested_type(field: FieldDescriptorProto, nested: Iterable[DescriptorProto]) -> bool:
    """Whether the compiler makes a nested message for a field."""
    return field.type == _F.TYPE_GROUP or _find_map_entry(field, nested) is not None


def _type_name(field: FieldDescriptorProto) -> str:
    return str(field.type_name or _F.Type.Name(field.type).removeprefix("TYPE_").lower())


def _format_enum(enum: EnumDescriptorProto, indent: str, scope: _MessagePrinter) -> Iterator[str]:
    yield f"{indent}enum {enum.name} {{"
    yield from (f"{indent}  option {each};" for each in _format_options(enum.options))
    for value in enum.value:
        yield (
            f"{indent}  {value.name} = {value.number}"
            f"{_bracket_options(_format_options(value.options))};"
        )
    if enum.reserved_range:
        pairs = [(each.start, each.end) for each in enum.reserved_range]
        yield f"{indent}  reserved {_format_ranges(pairs, _ENUM_END)};"
    if enum.reserved_name:
        yield f"{indent}  {scope.reserved(enum.reserved_name)}"
    yield f"{indent}}}"


def _format_service(service: ServiceDescriptorProto) -> Iterator[str]:
    yield f"service {service.name} {{"
    yield from (f"  option {each};" for each in _format_options(service.options))
    for method in service.method:
        input_type = f"{'stream ' if method.client_streaming else ''}{method.input_type}"
        output_type = f"{'stream ' if method.server_streaming else ''}{method.output_type}"
        yield f"  rpc {method.name} ({input_type}) returns ({output_type}) {{"
        yield from (f"    option {each};" for each in _format_options(method.options))
        yield "  }"
    yield "}"
