"""Converts data that fastavro read with a writer's wire schema to the reader's type.

This is the "Schema Resolution" of the Avro specification. fastavro's own resolution promotes a
value although its union has the exact type, and ignores the logical types of defaults.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from fastavro.read import LOGICAL_READERS

from streambus_client._codecs.round_trip import FieldError

if TYPE_CHECKING:
    from streambus_client._codecs.avro_types import AvroType

Convert = Callable[[Any], Any]


def unchanged(datum: Any) -> Any:
    """The conversion between equal types."""
    return datum


_PROMOTIONS: dict[tuple[str, str], Convert] = {
    ("int", "long"): unchanged,
    ("int", "float"): float,
    ("int", "double"): float,
    ("long", "float"): float,
    ("long", "double"): float,
    ("float", "double"): unchanged,
    ("string", "bytes"): str.encode,
    ("bytes", "string"): bytes.decode,
}


def _matches(writer: AvroType, reader: AvroType) -> bool:
    if writer.kind != reader.kind:
        return (writer.kind, reader.kind) in _PROMOTIONS
    names = [reader.name, *(each.rpartition(".")[2] for each in reader.spec.get("aliases", ()))]
    return writer.name in names and writer.spec.get("size") == reader.spec.get("size")


def _distance(writer: AvroType, reader: AvroType) -> tuple[bool, ...]:
    return (
        writer.spec != reader.spec,
        writer.logical != reader.logical,
        writer.kind != reader.kind,
        writer.spec.get("name") != reader.spec.get("name"),
    )


def _refuse(problem: str, _: Any) -> Any:
    raise FieldError(problem)


def _has_rival(branch: AvroType, union: AvroType) -> bool:
    """Whether a model could take a record's or an enum's datum for another branch."""
    rivals = ("enum", "string", "bytes") if branch.kind == "enum" else ("record", "map")
    return sum(each.kind in rivals for each in union.branches) > 1


def choices_to_label(
    writer: AvroType, reader: AvroType, builders: Mapping[str, Convert]
) -> set[AvroType]:
    """The writer's choices whose conversion depends on the branch. Labels slow down reading."""
    choices = writer.choices()
    if writer is not reader:
        return choices
    built = {c for c in choices for e in c.members if e.name in builders and _has_rival(e, c)}
    return {each for each in choices if each.choices() & built}


class Reading:
    """Compiles conversions. A mismatch raises FieldError only for the data that it concerns.

    Args:
        builders: by name, the constructors of records and enums that are branches of a choice.
        labelled: the result of `choices_to_label`, with which the wire schema was made.
        omits_defaults: whether to leave out fields that the writer lacks, for a model to fill in.
    """

    def __init__(
        self,
        builders: Mapping[str, Convert],
        labelled: set[AvroType],
        *,
        omits_defaults: bool = False,
    ) -> None:
        self._omits_defaults = omits_defaults
        self._labelled = labelled
        self._builders = builders
        self._records: dict[tuple[AvroType, AvroType], Convert] = {}

    def compile(self, writer: AvroType, reader: AvroType) -> Convert:
        """Return the function that converts the writer's data."""
        if writer is reader and not writer.choices() & self._labelled:
            return unchanged
        if writer.kind == "union":
            return self._union(writer, reader)
        matching = [each for each in reader.branches if _matches(writer, each)]
        if not matching:
            return partial(_refuse, f"was written as {writer}, and cannot be read as {reader}")
        branch = min(matching, key=partial(_distance, writer))
        convert = (self._matched if branch is reader else self.compile)(writer, branch)
        if branch.name in self._builders and _has_rival(branch, reader):
            return _building(self._builders[branch.name], convert)
        return convert

    def _matched(self, writer: AvroType, reader: AvroType) -> Convert:
        if writer.logical in LOGICAL_READERS:  # fastavro has converted the value
            return str if str(writer) == "uuid" and str(reader) == "string" else unchanged
        if writer.kind == "record":
            return self._records.get((writer, reader)) or self._record(writer, reader)
        if writer.kind == "enum":
            return partial(_symbol, reader)
        if not writer.members:
            return _PROMOTIONS.get((writer.kind, reader.kind), unchanged)
        item = self.compile(writer.members[0], reader.members[0])
        if item is unchanged:
            return unchanged
        if writer.kind == "array":
            return lambda datum: list(map(item, datum))
        return lambda datum: {key: item(each) for key, each in datum.items()}

    def _union(self, writer: AvroType, reader: AvroType) -> Convert:
        if not writer.is_choice:
            by_null = {each.kind == "null": self.compile(each, reader) for each in writer.members}
            return lambda datum: by_null[datum is None](datum)
        branches = {str(n): self.compile(each, reader) for n, each in enumerate(writer.members)}

        def convert(datum: Any) -> Any:
            [(index, value)] = datum.items()
            return branches[index](value)

        return convert

    def _record(self, writer: AvroType, reader: AvroType) -> Convert:
        steps: list[tuple[str, str | None, Convert, Any]] = []

        def convert(datum: Any) -> Any:
            result = datum.copy() if writer is reader else {}
            try:
                for name, written, field, default in steps:
                    value = datum.get(written, default)
                    result[name] = value if field is unchanged else field(value)
            except FieldError as error:
                error.within(f".{name}")
                raise
            return result

        self._records[writer, reader] = convert  # before the fields, which may refer to this record
        for spec, (name, node) in zip(reader.spec["fields"], reader.fields.items(), strict=True):
            aliases = (each for each in spec.get("aliases", ()) if each not in reader.fields)
            written = next((each for each in (name, *aliases) if each in writer.fields), None)
            if written is not None:
                field = self.compile(writer.fields[written], node)
                if writer is not reader or field is not unchanged:
                    steps.append((name, written, field, None))
            elif "default" not in spec:
                steps.append((name, None, partial(_refuse, "is missing, and has no default"), None))
            elif self._omits_defaults:
                continue
            elif isinstance(spec["default"], list | dict):  # records must not share it
                steps.append((name, None, node.default, spec["default"]))
            else:
                steps.append((name, None, unchanged, node.default(spec["default"])))
        return convert


def _symbol(reader: AvroType, symbol: str) -> Any:
    if symbol in reader.spec["symbols"]:
        return symbol
    if "default" not in reader.spec:
        raise FieldError(f"is {symbol!r}, which the enum {reader} lacks")
    return reader.spec["default"]


def _building(builder: Convert, convert: Convert) -> Convert:
    def build(datum: Any) -> Any:
        if convert is not unchanged:
            datum = convert(datum)
        try:
            return builder(datum)
        except ValueError:
            # Writers of dicts take the first branch with fitting fields, whatever its tag says.
            return datum

    return build
