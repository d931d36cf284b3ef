"""The compiler of encoders: from a message's declaration to straight-line Python.

Consecutive fields of a fixed size become one ``struct`` call, together with the length of the field
after them. Everything is joined once at the end, so that records are copied once.
"""

from __future__ import annotations

import struct
from typing import Any

from streambus_protocol.kafka._declarations import NUMBERS, Field, fields_of
from streambus_protocol.kafka._source import FixedFields, SourceBuilder
from streambus_protocol.kafka._varint import write_varint


class NotInVersionError(Exception):
    """A non-ignorable field has a non-default value, but the version lacks the field."""


class UuidLengthError(Exception):
    """An id does not have 16 bytes."""


def tag_section(fields: list[tuple[int, list[bytes]]]) -> bytes:
    """Encode the tagged fields of a structure, given with ascending tags."""
    parts = [write_varint(len(fields))]
    for tag, pieces in fields:
        value = b"".join(pieces)
        parts += (write_varint(tag), write_varint(len(value)), value)
    return b"".join(parts)


class EncoderCompiler:
    """Generates ``run(message, out)``, which appends the encoded body to the list ``out``."""

    def __init__(self, declaration: type[tuple[Any, ...]], version: int, *, flexible: bool) -> None:
        self.source = SourceBuilder(f"{declaration.__name__} {version} encoder")
        self._version = version
        self._flexible = flexible
        self._fixed = FixedFields(self.source)
        self.source.names |= {
            "write_varint": write_varint,
            "tag_section": tag_section,
            "pack": struct.pack,
            "NotInVersion": NotInVersionError,
            "UuidLength": UuidLengthError,
        }
        with self.source.block("def run(message, out):"):
            self._emit_struct(declaration, "message")
            self._flush()

    def _flush(self) -> None:
        """Emit code to write the pending fixed-size fields with one ``struct`` call."""
        if self._fixed:
            self.source.add(f"out.append({self._pack_call()})", serves=self._fixed.field_paths)
        self._fixed.clear()

    def _pack_call(self) -> str:
        """Return the Python expression that packs the pending fixed-size fields."""
        codes = self._fixed.codes
        if set(codes) == {"x"}:
            return repr(bytes(len(codes)))
        return f"{self.source.struct(codes, 'pack')}({self._fixed.names})"

    def _emit_struct(self, declaration: type[tuple[Any, ...]], value: str) -> None:
        """Emit code to write one structure."""
        source = self.source
        fields = fields_of(declaration, self._version)
        names = [source.new_variable() for _ in fields]
        if names:
            source.add(f"{', '.join(names)}, = {value}")
        for field, name in zip(fields, names, strict=True):
            if field.is_present and field.tag is None:
                with source.field(field.name + "[]" * field.is_array):
                    self._emit_field(field, name)
            elif not field.is_present and not field.is_ignorable:
                with source.field(field.name):
                    default = source.constant(field.default)
                    source.add(
                        f"if {name} is not {default} and {name} != {default}: raise NotInVersion"
                    )
        if self._flexible:
            tagged = [
                pair
                for pair in zip(fields, names, strict=True)
                if pair[0].is_present and pair[0].tag is not None
            ]
            self._emit_tags(sorted(tagged, key=lambda pair: pair[0].tag or 0))

    def _emit_tags(self, tagged: list[tuple[Field, str]]) -> None:
        """Emit code to write a structure's tagged fields; there are nearly always none."""
        if not tagged:
            self._fixed.add("x", "")
            return
        self._flush()
        source, section, outer = self.source, self.source.new_variable(), self.source.new_variable()
        names = "".join(f"{name}, " for _, name in tagged)
        defaults = source.constant(tuple(field.default for field, _ in tagged))
        with source.block(f"if ({names}) == {defaults}:"):
            source.add(r"out.append(b'\0')")
        with source.block("else:"):
            source.add(f"{section}, {outer} = [], out")
            for field, name in tagged:
                with (
                    source.field(field.name + "[]" * field.is_array),
                    source.block(f"if {name} != {source.constant(field.default)}:"),
                ):
                    source.add("out = []")
                    self._emit_field(field, name)
                    self._flush()
                    source.add(f"{section}.append(({field.tag}, out))")
            source.add(f"out = {outer}", f"out.append(tag_section({section}))")

    def _emit_field(self, field: Field, name: str) -> None:
        """Emit code to write one field."""
        source = self.source
        if not field.is_nullable:
            self._emit_value(field, name)
            return
        self._flush()
        with source.block(f"if {name} is None:"):
            if not isinstance(field.kind, str) and not field.is_array:
                null = b"\xff"
            elif self._flexible:
                null = b"\0"
            else:
                null = b"\xff" * (2 if field.kind == "str" and not field.is_array else 4)
            source.add(f"out.append({null!r})")
        with source.block("else:"):
            if not isinstance(field.kind, str) and not field.is_array:
                self._fixed.add("b", "1")
            self._emit_value(field, name)
            self._flush()

    def _emit_value(self, field: Field, name: str) -> None:
        """Emit code to write a value that is not None."""
        source = self.source
        if field.is_array:
            self._emit_array(field, name)
        elif not isinstance(field.kind, str):
            self._emit_struct(field.kind, name)
        elif field.kind in NUMBERS:
            if field.kind == "uuid":
                source.add(f"if len({name}) != 16: raise UuidLength")
            self._fixed.add(NUMBERS[field.kind], name)
        else:
            if field.kind == "str":
                source.add(f"{name} = {name}.encode()")
            self._emit_length(name, "h" if field.kind == "str" else "i")
            source.add(f"out.append({name})")

    def _emit_length(self, name: str, short: str) -> None:
        """Emit code to write the pending fixed-size fields, and then the length of ``name``."""
        if not self._flexible:
            self._fixed.add(short, f"len({name})")
            self._flush()
            return
        length = self.source.new_variable()
        self.source.add(f"{length} = len({name}) + 1")
        before = f"{self._pack_call()} + " if self._fixed else ""
        self._fixed.add("B", length)
        self.source.add(
            f"out.append({self._pack_call()} if {length} < 128"
            f" else {before}write_varint({length}))",
            serves=self._fixed.field_paths,
        )
        self._fixed.clear()

    def _emit_array(self, field: Field, name: str) -> None:
        source = self.source
        self._emit_length(name, "i")
        if field.kind in NUMBERS and field.kind != "uuid":
            source.add(f'out.append(pack(f">{{len({name})}}{NUMBERS[field.kind]}", *{name}))')
            return
        entry = source.new_variable()
        with source.block(f"for {entry} in {name}:"):
            self._emit_value(field._replace(is_array=False), entry)
            self._flush()
