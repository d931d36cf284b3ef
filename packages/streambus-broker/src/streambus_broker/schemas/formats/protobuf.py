"""Protobuf: schemas are compiled by Google's own compiler (`protoc`).

Python's serializer sends descriptors in base64 instead of text, and the Java and Go clients require
text. A descriptor is therefore converted to equivalent ``.proto`` source text for storage
(`protobuf_text`).
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import json
import os
import re
from dataclasses import dataclass, replace
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING

from google.protobuf import json_format, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, EncodeError

from streambus_broker.schemas.formats import InvalidSchemaError
from streambus_broker.schemas.formats.protobuf_compatibility import find_incompatibilities
from streambus_broker.schemas.formats.protobuf_text import to_text
from streambus_broker.schemas.formats.protoc import MAIN, compile_schema
from streambus_client.runtime.plain_json import from_json
from streambus_client.runtime.varints import zigzag_varint

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from google.protobuf.descriptor import Descriptor

    from streambus_broker.schemas.formats import Source

_BASE64 = re.compile(r"[A-Za-z0-9+/\s]+={0,2}\s*")
_NAME = re.compile(r'[^/:=\\"\x00-\x1f]+(?:/[^/:=\\"\x00-\x1f]+)*')
"""A relative path without the characters that have a meaning in the compiler's arguments."""
_META = "confluent/meta.proto"
_FILE_NAME_FIELD = FileDescriptorProto(name=MAIN).SerializeToString()
"""The serialized file name field with which every compiled descriptor begins."""
_STRING_OR_COMMENT = r"""("(?:\\.|[^"\\])*+"?|'(?:\\.|[^'\\])*+'?|//[^\n]*|/\*.*?(?:\*/|\Z))"""
"""A pattern that captures string literals and comments, so that substitutions can skip them."""
_ENTRY_OPTION = re.compile(rf"{_STRING_OR_COMMENT}|\boption\s+map_entry\s*=\s*true\s*;", re.DOTALL)
_CONFLUENT_NAME = re.compile(
    rf"{_STRING_OR_COMMENT}|(?<![\w.])(?=confluent\.(?:\w+_meta|type\.(?:Decimal|Variant))\b)",
    re.DOTALL,
)
_META_USE = re.compile(
    rf"""(?P<import>\bimport\s*(?:public\s*|weak\s*)?["']{_META})|{_STRING_OR_COMMENT}"""
    r"|(?P<option>\(\s*\.?confluent\.\w+_meta\b)",
    re.DOTALL,
)
_MAP_ENTRY_MARKER = "StreambusMapEntryMark"
_POOLS_MAX = 32
_CONFLUENT = {
    "confluent/meta.proto": """\
syntax = "proto3";
package confluent;
import "google/protobuf/descriptor.proto";
message Meta {
  string doc = 1;
  map<string, string> params = 2;
  repeated string tags = 3;
  repeated Rule rules = 4;
}
message Rule {
  string name = 1;
  string doc = 2;
  string expr = 3;
  string sql = 4;
}
extend google.protobuf.FileOptions { Meta file_meta = 1088; }
extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }
""",
    "confluent/type/decimal.proto": """\
syntax = "proto3";
package confluent.type;
message Decimal {
  bytes value = 1;
  uint32 precision = 2;
  int32 scale = 3;
}
""",
    "confluent/types/decimal.proto": """\
syntax = "proto3";
import public "confluent/type/decimal.proto";
""",
    "confluent/type/variant.proto": """\
syntax = "proto3";
package confluent.type;
message Variant {
  bytes metadata = 1;
  bytes value = 2;
}
""",
}
"""Files that Confluent's serializers treat as built in, and never register."""


@dataclass(frozen=True, eq=False)
class ProtobufSchema:
    """A compiled schema.

    Attributes:
        file: Its descriptor.
        others: The descriptors of all imported files, each after its own imports.
        text: The source text that was compiled.
    """

    file: FileDescriptorProto
    others: Sequence[FileDescriptorProto]
    text: str

    def pool(self) -> DescriptorPool:
        """Build a descriptor pool of the schema and its imports."""
        pool = DescriptorPool()
        for each in (*self.others, self.file):
            pool.Add(each)
        return pool


def parse(source: Source) -> ProtobufSchema:
    """Parse and validate a schema; see `Format`."""
    descriptor = _decode_descriptor(source.text)
    if descriptor is None:
        return _compile(source.text, source.others)
    # Validate the descriptor by compiling its text form.
    return _compile(to_text(_decode_custom_options(descriptor, source.others)), source.others)


def _decode_custom_options(
    sent: FileDescriptorProto, references: Sequence[tuple[str, str]]
) -> FileDescriptorProto:
    """Decode a descriptor's custom options, using the imported files that define them.

    Without those definitions, the options are unknown fields that have only a number.
    """
    if not _has_unknown_fields(sent):
        return sent
    if _META not in sent.dependency:
        with contextlib.suppress(InvalidSchemaError):
            read = _decode_with_imports(sent, [*sent.dependency, _META], references)
            if not _has_unknown_fields(read):
                return read
    return _decode_with_imports(sent, sent.dependency, references)


def _has_unknown_fields(file: FileDescriptorProto) -> bool:
    known = type(file)()
    known.CopyFrom(file)
    known.DiscardUnknownFields()
    return bool(known.ByteSize() != file.ByteSize())


def _decode_with_imports(
    sent: FileDescriptorProto, names: Iterable[str], references: Sequence[tuple[str, str]]
) -> FileDescriptorProto:
    imports = "".join(f'import "{name}";\n' for name in names)
    pool = _compile(f'syntax = "proto3";\n{imports}', references).pool()
    sent.name = f"sent-{MAIN}"
    try:
        pool.Add(sent)
        kind = pool.FindMessageTypeByName("google.protobuf.FileDescriptorProto")
    except (TypeError, KeyError) as error:
        raise InvalidSchemaError(f"the descriptor does not fit its imports: {error}") from error
    read: FileDescriptorProto = message_factory.GetMessageClass(kind).FromString(
        sent.SerializeToString()
    )
    return read


def _decode_descriptor(text: str) -> FileDescriptorProto | None:
    """Decode a base64-encoded file descriptor; None if the text is not one."""
    if not _BASE64.fullmatch(text):
        return None
    try:
        return FileDescriptorProto.FromString(base64.b64decode(text, validate=False))
    except binascii.Error, DecodeError:
        return None


def _compile(text: str, references: Sequence[tuple[str, str]]) -> ProtobufSchema:
    """Compile a schema, if necessary with the import that Confluent's converters leave out."""
    try:
        return _compile_files(text, references)
    except InvalidSchemaError:  # tried first, because a schema may import its own definitions
        main, others = _import_meta(text), [(name, _import_meta(each)) for name, each in references]
        if main == text and others == list(references):
            raise
    return replace(_compile_files(main, others), text=text)


def _import_meta(text: str) -> str:
    """Import the definitions of Confluent's options; at the end, to keep the line numbers."""
    parts = {found.lastgroup for found in _META_USE.finditer(text)}
    return f'{text}\nimport "{_META}";' if "option" in parts and "import" not in parts else text


def _compile_files(text: str, references: Iterable[tuple[str, str]]) -> ProtobufSchema:
    """Compile a schema with the files that it may import."""
    known = _CONFLUENT.items() if "confluent/" in f"{text}{references}" else ()
    imports = {}
    for name, content in (*known, *references):
        if not _NAME.fullmatch(name) or ".." in name.split("/") or os.path.normpath(name) == ".":
            raise InvalidSchemaError(f"{name!r:.200} is not a valid import path: use a/b.proto")
        descriptor = _decode_descriptor(content)
        written = _qualify_confluent_names(content) if descriptor is None else to_text(descriptor)
        imports[os.path.normpath(name)] = written
    if "map_entry" in text or any("map_entry" in each for each in imports.values()):
        return _compile_with_map_entries(text, imports)
    files = FileDescriptorSet.FromString(
        compile_schema(_qualify_confluent_names(text), imports)
    ).file
    return ProtobufSchema(files[-1], files[:-1], text)


def _compile_with_map_entries(text: str, imports: Mapping[str, str]) -> ProtobufSchema:
    """Compile files that declare map entry messages explicitly, as Java's serializer does.

    The compiler refuses ``option map_entry``. So an empty message stands in for the option, which
    is then set in the descriptor.
    """
    marked = {name: _mark_entries(each) for name, each in imports.items()}
    files = FileDescriptorSet.FromString(
        compile_schema(_mark_entries(_qualify_confluent_names(text)), marked)
    ).file
    pending = [message for file in files for message in file.message_type]
    while pending:
        message = pending.pop()
        if [each.name for each in message.nested_type] == [_MAP_ENTRY_MARKER]:
            message.ClearField("nested_type")
            message.options.map_entry = True
        pending += message.nested_type
    parsed = ProtobufSchema(files[-1], files[:-1], text)
    try:
        parsed.pool()
    except TypeError as error:
        raise InvalidSchemaError(
            f"map_entry is set on a message that is not a map entry: {error}"
        ) from error
    return parsed


def _qualify_confluent_names(text: str) -> str:
    """Fully qualify the names from Confluent's built-in files with a leading dot.

    Java's serializer omits the dot. In a package such as ``io.confluent.examples``, the compiler
    would then resolve the names relative to ``io``.
    """
    if ".confluent" not in text or "confluent/" not in text:
        return text
    return _CONFLUENT_NAME.sub(lambda found: found[1] or ".", text)


def _mark_entries(text: str) -> str:
    return _ENTRY_OPTION.sub(lambda found: found[1] or f"message {_MAP_ENTRY_MARKER} {{}}", text)


def objection(parsed: ProtobufSchema) -> str:
    """Return no import-only objection, because `parse` does all validation; see `Format`."""
    del parsed
    return ""


def normal(parsed: ProtobufSchema) -> bytes:
    """Return the canonical descriptor, which is equal for source text and for generated code."""
    encoded: bytes = parsed.file.SerializeToString(deterministic=True)
    return encoded.removeprefix(_FILE_NAME_FIELD)


def normalized(parsed: ProtobufSchema) -> bytes:
    """Return the descriptor with sorted imports, fields and enum values; see `Format`.

    Messages keep their order, because records identify them by index. The first value of an enum
    keeps its place, because it is the default.
    """
    file = FileDescriptorProto()
    file.CopyFrom(parsed.file)
    imports = sorted(file.dependency)
    for indexes in (file.public_dependency, file.weak_dependency):
        indexes[:] = sorted(imports.index(file.dependency[each]) for each in indexes)
    file.dependency[:] = imports
    pending, enums = list(file.message_type), list(file.enum_type)
    while pending:
        message = pending.pop()
        oneofs = [each.name for each in message.oneof_decl]
        message.oneof_decl.sort(key=attrgetter("name"))
        positions = {each.name: index for index, each in enumerate(message.oneof_decl)}
        for field in message.field:
            if field.HasField("oneof_index"):
                field.oneof_index = positions[oneofs[field.oneof_index]]
        message.field.sort(key=attrgetter("number"))
        message.reserved_range.sort(key=attrgetter("start"))
        message.reserved_name.sort()
        pending += message.nested_type
        enums += message.enum_type
    for enum in enums:
        enum.value.sort(
            key=lambda each, first=enum.value[0].name: (each.name != first, each.number)
        )
    encoded: bytes = file.SerializeToString(deterministic=True)
    return encoded


def shown(parsed: ProtobufSchema, text: str) -> str:
    """Return the schema text to store; see `Format`."""
    del text
    return parsed.text


def serialize_descriptor(parsed: ProtobufSchema) -> str:
    """Return the descriptor in base64, the format that Python's deserializer requires."""
    return base64.b64encode(parsed.file.SerializeToString()).decode()


def differences(reader: ProtobufSchema, writer: ProtobufSchema) -> list[str]:
    """List why the reader's schema cannot read the writer's data; see `Format`."""
    return find_incompatibilities((reader.file, *reader.others), (writer.file, *writer.others))


def decode(parsed: ProtobufSchema, data: bytes, *, nulls: bool = False) -> str:
    """Decode a payload to JSON; it starts with the index of its message type in the schema."""
    position, indexes = _read_message_indexes(data)
    kind: Descriptor
    pool = _cached_pool(parsed)
    file = pool.FindFileByName(parsed.file.name)
    messages = list(file.message_types_by_name.values())
    try:
        for index in indexes:
            kind = messages[index]
            messages = list(kind.nested_types)
        message = message_factory.GetMessageClass(kind)()
        message.ParseFromString(data[position:])
    except (IndexError, DecodeError) as error:
        raise ValueError(f"the message does not match the schema: {error}") from error
    value = json_format.MessageToDict(
        message,
        descriptor_pool=pool,  # has the messages that an `Any` may hold
        preserving_proto_field_name=True,
        always_print_fields_with_no_presence=True,  # 0 and false are values, too
    )
    if nulls and isinstance(value, dict):
        value = dict.fromkeys(each.name for each in kind.fields) | value
    return json.dumps(value, ensure_ascii=False)


def encode(parsed: ProtobufSchema, text: str, message: str) -> bytes:
    """Encode JSON text as a payload that starts with its message's index; see `Format`."""
    pool = _cached_pool(parsed)
    file = pool.FindFileByName(parsed.file.name)
    matches = [
        (indexes, kind)
        for indexes, kind in _walk_messages(file.message_types_by_name.values(), ())
        if message in ("", kind.full_name, kind.full_name.removeprefix(f"{file.package}."))
    ]
    if not matches:
        raise ValueError(f"the schema has no message {message}")
    indexes, kind = matches[0]
    if not isinstance(from_json(text), dict):  # the library takes [] for an empty message
        raise ValueError("a message must be a JSON object")
    try:
        value = json_format.Parse(
            text, message_factory.GetMessageClass(kind)(), descriptor_pool=pool
        )
        data: bytes = value.SerializeToString(deterministic=True)
    except (json_format.ParseError, EncodeError) as error:
        raise ValueError(str(error)) from error
    prefix = indexes if indexes == (0,) else (len(indexes), *indexes)
    return b"".join(map(zigzag_varint, prefix)) + data


def _walk_messages(
    kinds: Iterable[Descriptor], parent: tuple[int, ...]
) -> Iterator[tuple[tuple[int, ...], Descriptor]]:
    """Yield each message type, nested ones included, with its index path."""
    for index, kind in enumerate(kinds):
        yield (*parent, index), kind
        yield from _walk_messages(kind.nested_types, (*parent, index))


@lru_cache(maxsize=_POOLS_MAX)
def _cached_pool(parsed: ProtobufSchema) -> DescriptorPool:
    """Return the schema's cached descriptor pool; building it costs far more than decoding."""
    return parsed.pool()


def _read_message_indexes(data: bytes) -> tuple[int, list[int]]:
    """Read the message index path; a single 0 means the first message."""
    position, count = _read_varint(data, 0)
    if not 0 <= count <= len(data):
        raise ValueError("the message index is invalid")
    found = []
    for _ in range(count):
        position, index = _read_varint(data, position)
        if index < 0:
            raise ValueError("the message index is invalid")
        found.append(index)
    return position, found or [0]


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Read a zigzag varint of up to 10 bytes; return the next position and the value."""
    value = 0
    for shift in range(0, 70, 7):
        if position >= len(data):
            break
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return position, value >> 1 ^ -(value & 1)
    raise ValueError("the message index is invalid")
