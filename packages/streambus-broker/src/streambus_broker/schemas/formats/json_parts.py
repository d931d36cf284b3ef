"""Subschemas of a JSON Schema, and the operations that compatibility checks need. Pure."""

from __future__ import annotations

import contextlib
import json
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import jsonschema_rs

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

REFERENCES_MAX = 100
"""The most references to follow from one subschema; more indicate a cycle."""
BOUNDS = {
    "maximum": ("number", -1), "exclusiveMaximum": ("number", -1), "minimum": ("number", 1),
    "exclusiveMinimum": ("number", 1), "maxLength": ("string", -1), "minLength": ("string", 1),
    "maxItems": ("array", -1), "minItems": ("array", 1), "maxProperties": ("object", -1),
    "minProperties": ("object", 1),
}  # fmt: skip
"""For each limit keyword, the JSON type that it constrains and its direction.

The direction is 1 if a larger limit is stricter, and -1 if a smaller limit is stricter.
"""
UNEVALUATED = {"unevaluatedProperties": "additionalProperties", "unevaluatedItems": "items"}
"""Maps each ``unevaluated*`` keyword to its equivalent in a schema without composition.

`_COMPOSING` lists the composition keywords.
"""
EVALUATED = "$evaluated"
"""A synthetic keyword that lists the properties and items exempt from `UNEVALUATED` keywords."""
_COMPOSING = frozenset({
    "$ref", "$dynamicRef", "$recursiveRef", "allOf", "anyOf", "oneOf", "if", "dependentSchemas",
    "contains",
})  # fmt: skip
_TYPES = frozenset({"null", "boolean", "integer", "number", "string", "array", "object"})
"""The JSON types. Here ``number`` means only numbers that are not integers."""
_ANNOTATIONS = frozenset({
    "$schema", "$id", "id", "$anchor", "$comment", "$defs", "definitions", "title", "description",
    "default", "examples", "deprecated", "readOnly", "writeOnly", "format", "contentEncoding",
    "contentMediaType",
})  # fmt: skip
"""Keywords that have no effect on validation."""
_WITH_SCHEMAS = frozenset({
    "allOf", "anyOf", "oneOf", "not", "if", "then", "else", "items", "prefixItems", "contains",
    "additionalItems", "unevaluatedItems", "additionalProperties", "unevaluatedProperties",
    "propertyNames",
})  # fmt: skip
"""Keywords whose value is a schema, or a list of schemas."""
_WITH_NAMES = frozenset({"properties", "patternProperties", "dependentSchemas", "dependencies"})
"""Keywords whose value maps names to subschemas."""
_DASH_BESIDE_CLASS = re.compile(r"(?<=\\[dswDSW])-|(?<!\\)-(?=\\[dswDSW])")

_Pair = tuple[int, int]


class Node(NamedTuple):
    """A subschema of a JSON Schema.

    Attributes:
        contents: The schema object, or a boolean: true accepts every value, and false accepts none.
        resolver: Resolves its references.
    """

    contents: Any
    resolver: Any

    @property
    def is_open(self) -> bool:
        """Whether this subschema accepts every value."""
        return self.contents is True or self.contents == {}

    def part(self, contents: Any) -> Node:
        """Wrap a subschema of this node."""
        return Node(contents, self.resolver)

    def target(self) -> Node | None:
        """The subschema that this subschema's reference points to."""
        ref = self.contents.get("$ref") if isinstance(self.contents, dict) else None
        if not isinstance(ref, str):
            return None
        found = self.resolver.lookup(ref)
        return Node(found.contents, found.resolver)

    def conjuncts(self) -> Iterator[Node]:
        """Yield the subschemas that must all hold, dereferenced and in draft 2020-12 form."""
        stack, left = [self], REFERENCES_MAX
        while stack:
            each = stack.pop()
            if isinstance(each.contents, bool):
                yield each.part({} if each.contents else {"enum": []})
                continue
            target = each.target()
            if target is not None and left:
                left -= 1
                stack.append(target)
            stack += map(each.part, each.contents.get("allOf", ()))
            modern = _to_draft_2020(each.contents)
            if not modern.keys().isdisjoint(UNEVALUATED):
                modern[EVALUATED] = sorted(each.evaluated())
            yield each.part(modern)

    def evaluated(self) -> set[str]:
        """List the properties and items evaluated by this subschema or those combined with it."""
        found: set[str] = set()
        stack, seen = [self], set()
        while stack:
            each = stack.pop()
            contents = each.contents
            if not isinstance(contents, dict) or id(contents) in seen:
                continue
            seen.add(id(contents))
            modern = _to_draft_2020(contents)
            found |= modern.keys() & {"additionalProperties", "items", "contains"}
            for key in ("properties", "patternProperties"):
                found |= {f"{key}/{name}" for name in modern.get(key, ())}
            found |= {f"items/{place}" for place in range(len(modern.get("prefixItems", ())))}
            inner = [one for key in ("allOf", "anyOf", "oneOf") for one in contents.get(key, ())]
            inner += [contents.get(key) for key in ("if", "then", "else")]
            inner += contents.get("dependentSchemas", {}).values()
            stack += filter(None, (*map(each.part, inner), each.target()))
        return found

    def property(self, name: str) -> list[Node]:
        """The subschemas that constrain a property, by its name or by a matching pattern."""
        contents = self.contents
        patterns = contents.get("patternProperties", {})
        found = [inner for pattern, inner in patterns.items() if matches(pattern, name)]
        if name in contents.get("properties", {}):
            found.append(contents["properties"][name])
        return [*map(self.part, found or [contents.get("additionalProperties", True)])]

    def item(self, number: int) -> Node:
        """This subschema's constraints on the array item at an index."""
        first = self.contents.get("prefixItems", ())
        return self.part(first[number] if number < len(first) else self.contents.get("items", True))


def _to_draft_2020(schema: dict[str, Any]) -> dict[str, Any]:
    """Rewrite keywords of older drafts as in draft 2020-12; omit keywords without effect."""
    result = {key: value for key, value in schema.items() if key not in _ANNOTATIONS}
    result.pop("allOf", None)
    result.pop("$ref", None)
    if isinstance(result.get("items"), list):
        result["prefixItems"] = result.pop("items")
        if "additionalItems" in result:
            result["items"] = result["additionalItems"]
    result.pop("additionalItems", None)
    for unevaluated, rest in UNEVALUATED.items():
        if unevaluated in result and _COMPOSING.isdisjoint(schema):
            result.setdefault(rest, result.pop(unevaluated))
    for bound, exclusive in (("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")):
        if isinstance(result.get(exclusive), bool) and result.pop(exclusive) and bound in result:
            result[exclusive] = result.pop(bound)
    for name, needed in result.pop("dependencies", {}).items():
        key = "dependentRequired" if isinstance(needed, list) else "dependentSchemas"
        result[key] = {name: needed, **result.get(key, {})}
    return result


class Equality:
    """Memoized equality of subschemas; large schemas usually change in few places."""

    def __init__(self) -> None:
        self._cache: dict[_Pair, bool] = {}
        self._pinned: list[object] = []  # keeps objects alive, so their id() is not reused

    def is_same(self, one: Node, other: Node) -> bool:
        """Whether two subschemas are equal, following references and ignoring descriptions."""
        parents: dict[_Pair, _Pair | None] = {}
        stack: list[tuple[Node, Node, _Pair | None]] = [(one, other, None)]
        while stack:
            left, right, parent = stack.pop()
            pair = (id(left.contents), id(right.contents))
            if pair in parents or self._cache.get(pair):
                continue
            parents[pair] = parent
            self._pinned.append((left, right))
            inner = None if pair in self._cache else _inner_pairs(left, right)
            if inner is None:
                different: _Pair | None = pair
                while different is not None:
                    self._cache[different] = False
                    different = parents[different]
                return False
            stack += [(mine, theirs, pair) for mine, theirs in inner]
        self._cache |= dict.fromkeys(parents, True)
        return True


def _inner_pairs(one: Node, other: Node) -> list[tuple[Node, Node]] | None:
    """Pair up the children of two subschemas; None if the two differ in any other keyword."""
    mine, theirs = one.contents, other.contents
    if isinstance(mine, list) and isinstance(theirs, list) and len(mine) == len(theirs):
        return list(zip(map(one.part, mine), map(other.part, theirs), strict=True))
    if not isinstance(mine, dict) or not isinstance(theirs, dict):
        return [] if mine == theirs else None
    keys = mine.keys() - _ANNOTATIONS
    if keys != theirs.keys() - _ANNOTATIONS:
        return None
    found = []
    for key in sorted(keys):
        left, right = mine[key], theirs[key]
        if key == "$ref" and (target := one.target()) and (other_target := other.target()):
            found.append((target, other_target))
        elif key in _WITH_SCHEMAS:
            found.append((one.part(left), other.part(right)))
        elif key in _WITH_NAMES and isinstance(left, dict) and isinstance(right, dict):
            if left.keys() != right.keys():
                return None
            found += [(one.part(left[name]), other.part(right[name])) for name in left]
        elif json.dumps(left, sort_keys=True) != json.dumps(right, sort_keys=True):
            return None
    return found


class Alternative(NamedTuple):
    """One alternative of a writer's schema: a conjunction of subschemas.

    Attributes:
        parts: The subschemas, with references, ``allOf``, ``anyOf`` and ``oneOf`` already expanded.
    """

    parts: tuple[Node, ...]

    def keyword_values(self, key: str) -> list[Any]:
        """The values that a keyword has in this alternative's subschemas."""
        return [each.contents[key] for each in self.parts if key in each.contents]

    def values(self) -> list[Any] | None:
        """The values allowed by ``enum`` or ``const``; None if there is no such list."""
        lists = self.keyword_values("enum") + [[each] for each in self.keyword_values("const")]
        return min(lists, key=len) if lists else None

    def types(self) -> frozenset[str]:
        """The types that this alternative allows."""
        values = self.values()
        found = _TYPES if values is None else frozenset(map(type_of, values))
        for wanted in self.keyword_values("type"):
            found &= types_of(wanted)
        return found

    def satisfies_bound(self, key: str, limit: float) -> bool:
        """Whether every allowed value satisfies a reader's bound."""
        kind, sign = BOUNDS[key]
        if kind != "number" and sign > 0 and limit <= 0:
            return True
        other = {"minimum": "exclusiveMinimum", "maximum": "exclusiveMaximum"}
        inclusive = {strict: bound for bound, strict in other.items()}.get(key)
        least = [
            (each - limit) * sign for each in self.keyword_values(key) if type(each) in (int, float)
        ]
        if key in other:
            least += [(each - limit) * sign for each in self.keyword_values(other[key])]
        if any(each >= 0 for each in least):
            return True
        values = self.values()
        if values is not None:
            sizes = [e if kind == "number" else len(e) for e in values if _has_type(e, kind)]
            return all((e - limit) * sign > (-1 if inclusive is None else 0) for e in sizes) and (
                inclusive is not None or all((e - limit) * sign >= 0 for e in sizes)
            )
        return inclusive is not None and any(
            (e - limit) * sign > 0 for e in self.keyword_values(inclusive)
        )


def type_of(value: Any) -> str:
    """The type of a value; a float without a fraction is an integer, as of draft 6."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, float):
        return "integer" if value.is_integer() else "number"
    return {int: "integer", str: "string", list: "array", dict: "object"}[type(value)]


def types_of(named: Any) -> frozenset[str]:
    """The JSON types that a value of the ``type`` keyword allows."""
    found = frozenset({named} if isinstance(named, str) else named)
    return found | {"integer"} if "number" in found else found


def missing_values(values: list[Any], listed: list[Any]) -> list[Any]:
    """The values that a list lacks. As in JSON, ``1.0`` equals ``1``, and ``true`` does not."""
    known = {*map(_comparable, listed)}
    return [each for each in values if _comparable(each) not in known]


def _comparable(value: Any) -> tuple[str, object]:
    if isinstance(value, list):
        return "array", tuple(map(_comparable, value))
    if isinstance(value, dict):
        return "object", frozenset((name, _comparable(each)) for name, each in value.items())
    return type_of(value), value


def _has_type(value: Any, kind: str) -> bool:
    found = type_of(value)
    return found == kind or (found == "integer" and kind == "number")


def matches(pattern: str, text: str) -> bool:
    """Whether a pattern matches within a text; False if the pattern is invalid."""
    search = compile_pattern(pattern)
    return search is not None and bool(search(text))


@lru_cache(maxsize=512)
def compile_pattern(pattern: str) -> Callable[[str], object] | None:
    r"""Compile a pattern; None if it is invalid.

    Java and JavaScript allow more than Python does, such as ``\p{L}``, ``(?<name>…)`` and
    ``[\w-.]``. The JSON Schema validation library supports the first two of these constructs.
    """
    escaped = _DASH_BESIDE_CLASS.sub(r"\\-", pattern)
    for each in (pattern, escaped):
        with contextlib.suppress(re.error, OverflowError):
            return re.compile(each).search
        with contextlib.suppress(ValueError):
            return jsonschema_rs.validator_for({"pattern": each}).is_valid
    return None
