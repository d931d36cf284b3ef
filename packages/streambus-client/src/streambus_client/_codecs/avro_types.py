"""An Avro schema as a graph of types, and the equivalent schema that fastavro works with.

fastavro guesses a union's branch when it writes, and forgets the branch when it reads. So it gets
a schema in which each branch is a record with one field, named after the branch's index. Records
add no bytes, so the encoding is the same.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import fastavro
from fastavro.read import LOGICAL_READERS

from streambus_client._codecs.avro_text import load_avro

if TYPE_CHECKING:
    from streambus_client._codecs.base import Schema


class AvroType:
    """One type of a schema.

    Attributes:
        spec: its definition.
        kind: a primitive's name, or record, enum, fixed, array, map or union.
        logical: the key of its logical type in fastavro's tables; empty if it has none.
        name: its name without the namespace; empty if it has none.
        label: its name in the `wire_schema`.
        fields: a record's field types, by name.
        members: a union's branches, or the item type of an array or map.
    """

    def __init__(self, spec: dict[str, Any]) -> None:
        self.spec = spec
        self.kind: str = "record" if spec["type"] == "error" else spec["type"]
        self.logical = f"{self.kind}-{spec['logicalType']}" if "logicalType" in spec else ""
        is_named = self.kind in ("record", "enum", "fixed")
        self.name: str = spec["name"].rpartition(".")[2] if is_named else ""
        self.label = f"type{id(self)}" if is_named else self.kind
        self.fields: dict[str, AvroType] = {}
        self.members: list[AvroType] = []

    def __str__(self) -> str:
        if self.kind == "union":
            return " or ".join(map(str, self.members))
        return self.name or str(self.spec.get("logicalType", self.kind))

    @property
    def branches(self) -> list[AvroType]:
        """A union's branches, or else the type itself."""
        return self.members if self.kind == "union" else [self]

    @property
    def is_choice(self) -> bool:
        """Whether it is a union with several branches besides null."""
        return sum(each.kind != "null" for each in self.branches) > 1

    def choices(self) -> set[AvroType]:
        """Find such unions at any depth."""
        seen, pending = {self}, [self]
        for each in pending:
            pending += (new := {*each.members, *each.fields.values()} - seen)
            seen |= new
        return {each for each in seen if each.is_choice}

    def branch_label(self, index: int) -> str:
        """The name of the record that stands for a branch in the `wire_schema`."""
        return f"branch{id(self)}_{index}"

    def default(self, value: Any) -> Any:
        """Convert a default from its JSON notation to a new value of this type."""
        match self.kind:
            case "union":
                fitting = (e for e in self.members if e.kind in _NOTATIONS[type(value)])
                return next(fitting, self.members[0]).default(value)
            case "record":
                given = {e["name"]: e.get("default") for e in self.spec["fields"]} | value
                value = {name: each.default(given[name]) for name, each in self.fields.items()}
            case "array":
                value = list(map(self.members[0].default, value))
            case "map":
                value = {key: self.members[0].default(each) for key, each in value.items()}
            case "bytes" | "fixed":
                value = value.encode("latin-1")
            case "float" | "double":
                value = float(value)
        convert = LOGICAL_READERS.get(self.logical)
        try:
            return convert(value, self.spec, None) if convert else value
        except ValueError, OverflowError:  # a placeholder, such as "" for a UUID
            return value


_NOTATIONS: dict[type, tuple[str, ...]] = {
    type(None): ("null",),
    bool: ("boolean",),
    int: ("int", "long", "float", "double"),
    float: ("float", "double"),
    str: ("string", "bytes", "enum", "fixed"),
    list: ("array",),
    dict: ("record", "map"),
}


def parse(schema: Schema) -> tuple[Any, AvroType]:
    """Return a schema as fastavro parses it, and as a graph."""
    named: dict[str, Any] = {}
    imported: set[str] = set()
    types: dict[str, AvroType] = {}

    def load(schema: Schema) -> Any:
        for name, referenced in schema.references:
            if name not in imported:
                imported.add(name)
                load(referenced)
        return fastavro.parse_schema(load_avro(schema.text), named)

    def build(spec: Any) -> AvroType:
        if isinstance(spec, str):
            return types.get(spec) or build(named.get(spec, {"type": spec}))
        node = AvroType({"type": "union"} if isinstance(spec, list) else spec)
        if node.name:
            types[spec["name"]] = node
        if node.kind == "record":
            node.fields = {each["name"]: build(each["type"]) for each in spec["fields"]}
        elif node.kind == "union":
            node.members = list(map(build, spec))
        elif node.kind in ("array", "map"):
            node.members = [build(spec["items" if node.kind == "array" else "values"])]
        return node

    parsed = load(schema)
    return parsed, build(parsed)


def adapt_for_writing(own: AvroType, wider: AvroType) -> dict[AvroType, AvroType]:
    """Give a wider schema the codec's own defaults and logical types, which change no encoding.

    Returns:
        The codec's own type for each type of the wider schema that has one.
    """
    matches, pending = {}, [(own, wider)]
    for ours, theirs in pending:
        known = {(each.kind, each.spec.get("name")): each for each in ours.branches}
        if theirs.kind == "union":
            matches[theirs] = ours
        for branch in theirs.branches:
            same = known.get((branch.kind, branch.spec.get("name")))
            if same is not None and branch not in matches:
                matches[branch] = same
                if branch.kind != "enum":  # a symbol is encoded as its position
                    branch.spec, branch.logical = same.spec, same.logical
                pending += zip(same.members, branch.members, strict=True)
                pending += [(each, branch.fields[name]) for name, each in same.fields.items()]
    return matches


def wire_schema(root: AvroType, choices: set[AvroType], *, logical_types: bool) -> Any:
    """The parsed schema in which the branches of these choices are records."""
    defined: set[AvroType] = set()

    def record(name: str, fields: dict[str, AvroType]) -> dict[str, Any]:
        listed = [{"name": key, "type": emit(each)} for key, each in fields.items()]
        return {"type": "record", "name": name, "fields": listed}

    def emit(node: AvroType) -> Any:
        if node in choices:
            return [record(node.branch_label(n), {str(n): e}) for n, e in enumerate(node.members)]
        if node.kind == "union":
            return list(map(emit, node.members))
        if node in defined:
            return node.label
        spec = {key: each for key, each in node.spec.items() if not key.startswith("__")}
        if not logical_types:
            spec.pop("logicalType", None)
        if node.name:
            defined.add(node)
            spec["name"] = node.label
        if node.kind == "record":
            spec |= record(node.label, node.fields)
        elif node.members:
            spec["items" if node.kind == "array" else "values"] = emit(node.members[0])
        return spec if len(spec) > 1 else node.kind

    return fastavro.parse_schema(emit(root))
