"""The compiler of decoders: from a message's declaration to straight-line Python.

Consecutive fields of a fixed size become one ``struct`` call, together with the length of the field
after them. A length is checked against the bytes that are left before anything is built from it.
Tagged fields and the entries of all arrays are counted against a budget.
"""

from __future__ import annotations

import struct
from typing import Any

from streambus_protocol.kafka._declarations import NUMBERS, Field, fields_of
from streambus_protocol.kafka._source import FixedFields, SourceBuilder
from streambus_protocol.kafka._varint import read_varint


class TooManyEntriesError(Exception):
    """The arrays of a message have more entries than the caller allows."""


class NullError(Exception):
    """None was received for a field that cannot be None."""


class CutShortError(Exception):
    """A length extends past the end of the data."""


class DecoderCompiler:
    """Generates ``run(data, at, left)``, which decodes a message at position ``at`` of ``data``."""

    def __init__(
        self, declaration: type[tuple[Any, ...]], version: int, *, flexible: bool, is_request: bool
    ) -> None:
        self.source = SourceBuilder(f"{declaration.__name__} {version} decoder")
        self._version = version
        self._flexible = flexible
        self._is_request = is_request
        self._fixed = FixedFields(self.source)
        self.source.names |= {
            "new": tuple.__new__,
            "read_varint": read_varint,
            "unpack_from": struct.unpack_from,
            "TooMany": TooManyEntriesError,
            "Null": NullError,
            "CutShort": CutShortError,
        }
        with self.source.block("def run(data, at, left):"):
            self.source.add("end = len(data)")
            value = self._emit_struct(declaration)
            self._flush()
            self.source.add(f"return {value}, at")

    def _flush(self) -> None:
        """Emit code to read the pending fixed-size fields with one ``struct`` call."""
        codes = self._fixed.codes
        if not codes:
            return
        if codes == "B":
            self.source.add(f"{self._fixed.names} = data[at]")
        else:
            unpack = self.source.struct(codes, "unpack_from")
            self.source.add(
                f"{self._fixed.names}, = {unpack}(data, at)", serves=self._fixed.field_paths
            )
        self.source.add(f"at += {struct.calcsize(f'>{codes}')}")
        self._fixed.clear()

    def _emit_struct(self, declaration: type[tuple[Any, ...]]) -> str:
        """Emit code to read one structure; return the expression that builds it."""
        values: list[str] = []
        tagged: list[tuple[Field, str]] = []
        for field in fields_of(declaration, self._version):
            if not field.is_present:
                values.append(self.source.constant(field.default))
            elif field.tag is None:
                with self.source.field(field.name + "[]" * field.is_array):
                    values.append(self._emit_field(field))
            else:
                values.append(self.source.new_variable())
                tagged.append((field, values[-1]))
        if self._flexible:
            self._emit_tags(tagged)
        name = self.source.constant(declaration)
        return f"new({name}, ({''.join(f'{value}, ' for value in values)}))"

    def _emit_tags(self, tagged: list[tuple[Field, str]]) -> None:
        """Emit code to read a structure's tagged fields; there are nearly always none."""
        source, count = self.source, self.source.new_variable()
        self._fixed.add("B", count)
        self._flush()
        for field, variable in tagged:
            source.add(f"{variable} = {source.constant(field.default)}")
        with source.block(f"if {count}:"):
            source.add(f"if {count} > 127: {count}, at = read_varint(data, at - 1)")
            self._emit_limit_check(count)
            with source.block(f"for _ in range({count}):"):
                tag, stop = source.new_variable(), source.new_variable()
                source.add(f"{tag}, at = read_varint(data, at)")
                source.add(f"{stop}, at = read_varint(data, at)", f"{stop} += at")
                source.add(f"if {stop} > end: raise CutShort")
                for field, variable in tagged:
                    with source.block(f"if {tag} == {field.tag}:"), source.field(field.name):
                        value = self._emit_field(field)
                        self._flush()
                        source.add(f"{variable} = {value}", f"if at > {stop}: raise CutShort")
                source.add(f"at = {stop}")

    def _emit_field(self, field: Field) -> str:
        """Emit code to read one field; return the expression for its value."""
        if field.is_array:
            return self._emit_array(field)
        if not isinstance(field.kind, str):
            return self._emit_struct_field(field)
        variable = self.source.new_variable()
        if field.kind in NUMBERS:
            self._fixed.add(NUMBERS[field.kind], variable)
        else:
            self._emit_length_prefixed(field, variable)
        return variable

    def _emit_struct_field(self, field: Field) -> str:
        if not field.is_nullable:
            return self._emit_struct(field.kind)
        variable = self.source.new_variable()
        self._fixed.add("b", variable)
        self._flush()
        with self.source.block(f"if {variable} < 0:"):
            self.source.add(f"{variable} = None")
        with self.source.block("else:"):
            value = self._emit_struct(field.kind)
            self._flush()
            self.source.add(f"{variable} = {value}")
        return variable

    def _emit_length(self, short: str, *, is_nullable: bool) -> str:
        """Emit code to read a length; it may be negative (null) only if the field is nullable."""
        length = self.source.new_variable()
        if self._flexible:
            self._fixed.add("B", length)
            self._flush()
            self.source.add(f"if {length} > 127: {length}, at = read_varint(data, at - 1)")
            self.source.add(f"{length} -= 1")
        else:
            self._fixed.add(short, length)
            self._flush()
        if not is_nullable:
            self.source.add(f"if {length} < 0: raise Null")
        return length

    def _emit_length_prefixed(self, field: Field, variable: str) -> None:
        """Emit code to read a length-prefixed field: a string, bytes or records."""
        length_code = "h" if field.kind == "str" else "i"
        length = self._emit_length(length_code, is_nullable=field.is_nullable)
        value = {
            "str": f"data[{length}:at].decode()",
            "bytes": f"data[{length}:at]",
            "records": f"memoryview(data)[{length}:at]",
        }[field.kind]
        lines = [
            f"{length}, at = at, at + {length}",
            "if at > end: raise CutShort",
            f"{variable} = {value}",
        ]
        if field.is_nullable:
            self.source.add(f"if {length} < 0: {variable} = None")
            with self.source.block("else:"):
                self.source.add(*lines)
        else:
            self.source.add(*lines)

    def _emit_array(self, field: Field) -> str:
        source, items = self.source, self.source.new_variable()
        length = self._emit_length("i", is_nullable=field.is_nullable)
        if field.is_nullable:
            source.add(f"if {length} < 0: {items} = None")
            with source.block("else:"):
                self._emit_entries(field, length, items)
        else:
            self._emit_entries(field, length, items)
        return items

    def _emit_entries(self, field: Field, length: str, items: str) -> None:
        source = self.source
        if field.kind in NUMBERS and field.kind != "uuid":
            code = NUMBERS[field.kind]
            size = struct.calcsize(f">{code}")
            source.add(f"if {length} * {size} > end - at: raise CutShort")
            if self._is_request:  # each number names a partition, and costs a response entry
                self._emit_limit_check(length)
            source.add(
                f'{items} = unpack_from(f">{{{length}}}{code}", data, at)',
                f"at += {length} * {size}",
            )
            return
        source.add(f"if {length} > end - at: raise CutShort")
        self._emit_limit_check(length)
        source.add(f"{items} = []")
        with source.block(f"for _ in range({length}):"):
            value = self._emit_field(field._replace(is_array=False, is_nullable=False))
            self._flush()
            source.add(f"{items}.append({value})")
        source.add(f"{items} = tuple({items})")

    def _emit_limit_check(self, count: str) -> None:
        """Emit code to count entries against the message's limit on entries."""
        self.source.add(f"left -= {count}", "if left < 0: raise TooMany")
