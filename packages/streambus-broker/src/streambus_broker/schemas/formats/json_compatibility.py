"""Whether a reader's JSON Schema admits everything that a writer's schema admits.

The check is conservative: anything that cannot be proven compatible counts as a difference, and the
reason names the keyword.

Why not a library: `jsoncompat` 0.5 knows draft 2020-12 alone, gives no reasons, and treats
different patterns as equal.
"""

from __future__ import annotations

import json
from itertools import chain, takewhile
from typing import TYPE_CHECKING, Any

from streambus_broker.schemas.formats.json_conditions import Conditions
from streambus_broker.schemas.formats.json_parts import (
    BOUNDS,
    EVALUATED,
    Alternative,
    Equality,
    Node,
    matches,
    missing_values,
    types_of,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

_OPEN_CONTENT_MODEL = (
    "the property is new, and old records may have anything under its name: close the schema with"
    ' "additionalProperties": false before properties are added'
)
_PAIRS_MAX = 20_000
"""The most subschema pairs to compare; larger schemas are reported as incompatible."""

_Differences = list[tuple[str, str]]


def find_incompatibilities(reader: Node, writer: Node) -> list[str]:
    """List the values that the writer allows and the reader refuses; empty if compatible."""
    return [
        f"{reason} (at {path or '/'})"
        for path, reason in _Comparison().check(reader, (writer,), "")
    ]


def _text(value: Any) -> str:
    shown = json.dumps(value, sort_keys=True)
    return shown if len(shown) <= 100 else f"{shown[:97]}..."


class _Comparison:
    """Walks two schemas in parallel; methods return the (path, reason) of each difference."""

    def __init__(self) -> None:
        self._seen: set[tuple[int, ...]] = set()
        self._pinned: list[object] = []  # keeps objects alive, so their id() is not reused
        self._remaining_pairs = _PAIRS_MAX
        self._is_same = Equality().is_same
        self._conditions = Conditions(self._is_compatible, self._is_same)

    def check(self, reader: Node, writer: tuple[Node, ...], path: str) -> _Differences:
        """List the incompatibilities between a reader's schema and a writer's subschemas.

        The writer's data satisfies all subschemas in ``writer`` at once.
        """
        if reader.is_open or any(each.contents is False for each in writer):
            return []
        if reader.contents is False:
            return [(path, "the reader's schema no longer allows any value here")]
        # Drop subschemas that accept everything, so that a recursive schema yields a pair that was
        # already visited.
        declared = {id(each.contents): each for each in writer if not each.is_open}
        writer = tuple(declared.values())
        pair = (id(reader.contents), *declared)
        if pair in self._seen:
            return []
        self._seen.add(pair)
        self._pinned.append((reader, writer))
        changed = self._changed(reader, writer)
        for alternative in self._expand_alternatives(writer) if changed else ():
            self._remaining_pairs -= 1
            if self._remaining_pairs < 0:
                return [(path, "the schemas are too large to be compared")]
            found = [
                each
                for part in changed
                for each in self._check_alternative(part, alternative, path)
            ]
            if found:
                return found
        return []

    def _changed(self, reader: Node, writer: tuple[Node, ...]) -> list[Node]:
        """The reader's subschemas that have no identical counterpart in the writer."""
        writer_parts = [part for each in writer for part in each.conjuncts() if part.contents]
        return [
            part
            for part in reader.conjuncts()
            if part.contents and not any(self._is_same(part, each) for each in writer_parts)
        ]

    def _expand_alternatives(self, writer: tuple[Node, ...]) -> Iterator[Alternative]:
        """Expand a writer's schema into every combination of ``anyOf`` and ``oneOf`` branches."""
        parts = tuple(part for each in writer for part in each.conjuncts() if part.contents)
        for child_path, part in enumerate(parts):
            for key in ("anyOf", "oneOf"):
                if key in part.contents:
                    rest = part.part({k: v for k, v in part.contents.items() if k != key})
                    others = (*parts[:child_path], rest, *parts[child_path + 1 :])
                    for branch in part.contents[key]:
                        yield from self._expand_alternatives((*others, part.part(branch)))
                    return
        yield Alternative(parts)

    # --- one reader subschema against one writer alternative -------------------------------------

    def _check_alternative(self, reader: Node, alternative: Alternative, path: str) -> _Differences:
        types = alternative.types()
        if not types:
            return []  # this alternative of the writer's schema allows no values
        found = [(path, reason) for reason in self._check_keywords(reader, alternative, types)]
        found = found or self._check_branches(reader, alternative, types, path)
        if not found and "object" in types:
            found = self._check_objects(reader, alternative, path)
        if not found and "array" in types:
            found = self._check_arrays(reader, alternative, path)
        return found

    def _check_branches(
        self, reader: Node, alternative: Alternative, types: frozenset[str], path: str
    ) -> _Differences:
        """Check that, for each type, one reader branch accepts all of the writer's values."""
        kinds = types - {"integer"} if "number" in types else types
        for key in ("anyOf", "oneOf"):
            branches = [reader.part(each) for each in reader.contents.get(key, ())]
            for kind in sorted(kinds) if branches else ():
                written = (*alternative.parts, reader.part({"type": kind}))
                if not all(self._changed(branch, written) for branch in branches):
                    continue
                tries = (self._try_branch(branch, written, path) for branch in branches)
                tried = list(takewhile(bool, tries))
                if len(tried) == len(branches):
                    reason = f"no branch of {key} admits every {kind} that was allowed"
                    return tried[0] if len(tried) == 1 else [(path, reason)]
        return []

    def _try_branch(self, reader: Node, writer: tuple[Node, ...], path: str) -> _Differences:
        """Check whether one branch of the reader's schema accepts the writer's data.

        On failure, the subschema pairs visited in the branch are discarded, so that they are not
        assumed compatible later.
        """
        before = set(self._seen)
        found = self.check(reader, writer, path)
        if found:
            self._seen = before
        return found

    def _is_compatible(self, reader: Node, writer: tuple[Node, ...]) -> bool:
        return not self._try_branch(reader, writer, "")

    def _check_keywords(
        self, reader: Node, alternative: Alternative, types: frozenset[str]
    ) -> Iterator[str]:
        """The checks that involve neither properties nor items."""
        keywords, values = reader.contents, alternative.values()
        if "type" in keywords and types - types_of(keywords["type"]):
            gone = ", ".join(sorted(types - types_of(keywords["type"])))
            yield f"type is {_text(keywords['type'])}, but {gone} was allowed before"
        own = Alternative((reader,))
        for listed in (
            *own.keyword_values("enum"),
            *([each] for each in own.keyword_values("const")),
        ):
            lost = None if values is None else missing_values(values, listed)
            if lost is None:
                yield f"only {_text(listed)} is allowed, but other values were allowed before"
            elif lost:
                yield f"{_text(lost)} is no longer allowed"
        for key, (kind, _) in BOUNDS.items():
            limit = keywords.get(key)
            counts = kind in types or (kind == "number" and "integer" in types)
            if (
                counts
                and type(limit) in (int, float)
                and not alternative.satisfies_bound(key, limit)
            ):
                yield f"{key} is {limit}, which is stricter than before"
        pattern = keywords.get("pattern")
        if (
            "string" in types
            and pattern is not None
            and pattern not in alternative.keyword_values("pattern")
        ):
            texts = [each for each in values or () if isinstance(each, str)]
            if values is None or not all(matches(pattern, each) for each in texts):
                yield f"pattern is {_text(pattern)}, which is new or has changed"
        step = keywords.get("multipleOf")
        if step and types & {"number", "integer"}:
            steps = alternative.keyword_values("multipleOf") + [1] * ("number" not in types)
            if not any(abs(each / step - round(each / step)) < 1e-9 for each in steps):
                yield f"multipleOf is {step}, which is new or has changed"
        if (
            "array" in types
            and keywords.get("uniqueItems")
            and True not in alternative.keyword_values("uniqueItems")
        ):
            yield "items have to be unique now"
        for key in self._conditions.violated_keywords(reader, alternative, types):
            yield f"{key} is new or has changed, which may exclude old records"
        if EVALUATED in keywords:
            lost = sorted({*chain(*alternative.keyword_values(EVALUATED))} - {*keywords[EVALUATED]})
            if lost:
                yield f"{_text(lost)} is no longer declared, so it now counts as unevaluated"

    def _check_objects(self, reader: Node, alternative: Alternative, path: str) -> _Differences:
        keywords = reader.contents
        properties = keywords.get("properties", {})
        required = {name for each in alternative.keyword_values("required") for name in each}
        found = [
            (f"{path}/required", f"{name!r} is now required, and has no default")
            for name in keywords.get("required", ())
            if name not in required and "default" not in _object(properties.get(name))
        ]
        for name, needed in keywords.get("dependentRequired", {}).items():
            declared = [
                each.get(name, ()) for each in alternative.keyword_values("dependentRequired")
            ]
            if not any(set(needed) <= {*required, *each} for each in [*declared, ()]):
                found.append((path, f"{name!r} now requires {_text(needed)}"))
        known = {name for each in alternative.keyword_values("properties") for name in each}
        for name in dict.fromkeys([*properties, *sorted(known)]):
            writer_parts = tuple(each for part in alternative.parts for each in part.property(name))
            child_path = f"{path}/properties/{name}"
            for reader_part in reader.property(name):
                if (
                    not reader_part.is_open
                    and name not in known
                    and all(each.is_open for each in writer_parts)
                ):
                    found.append((child_path, _OPEN_CONTENT_MODEL))
                elif reader_part.contents is False and not any(
                    each.contents is False for each in writer_parts
                ):
                    found.append(
                        (child_path, "the property is gone, and additionalProperties is false")
                    )
                else:
                    found += self.check(reader_part, writer_parts, child_path)
        return found + self._check_additional_properties(reader, alternative, path)

    def _check_additional_properties(
        self, reader: Node, alternative: Alternative, path: str
    ) -> _Differences:
        """Compare the properties that neither schema names."""
        keywords = reader.contents
        found: _Differences = []
        for pattern, inner in keywords.get("patternProperties", {}).items():
            writer_parts = tuple(
                part.part(part.contents["patternProperties"][pattern])
                for part in alternative.parts
                if pattern in part.contents.get("patternProperties", {})
            )
            closed = False in alternative.keyword_values(
                "additionalProperties"
            ) and not alternative.keyword_values("patternProperties")
            if writer_parts:
                child_path = f"{path}/patternProperties/{pattern}"
                found += self.check(reader.part(inner), writer_parts, child_path)
            elif not closed:
                found.append((path, f"patternProperties {pattern!r} is new or has changed"))
        rest = reader.part(keywords.get("additionalProperties", True))
        for part in alternative.parts:
            for pattern, inner in part.contents.get("patternProperties", {}).items():
                if pattern not in keywords.get("patternProperties", {}):
                    child_path = f"{path}/patternProperties/{pattern}"
                    found += self.check(rest, (part.part(inner),), child_path)
        others = tuple(
            e.part(e.contents.get("additionalProperties", True)) for e in alternative.parts
        )
        return found + self.check(rest, others, f"{path}/additionalProperties")

    def _check_arrays(self, reader: Node, alternative: Alternative, path: str) -> _Differences:
        found: _Differences = []
        count = max(len(e.contents.get("prefixItems", ())) for e in (reader, *alternative.parts))
        for number in range(count + 1):  # the last index covers all remaining items
            writer_parts = tuple(each.item(number) for each in alternative.parts)
            child_path = f"{path}/items" if number == count else f"{path}/items/{number}"
            found += self.check(reader.item(number), writer_parts, child_path)
        return found


def _object(schema: Any) -> dict[str, Any]:
    return schema if isinstance(schema, dict) else {}
