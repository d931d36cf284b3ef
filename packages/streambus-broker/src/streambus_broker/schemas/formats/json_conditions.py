"""JSON Schema keywords that apply a schema under a condition, such as ``not`` and ``if``. Pure.

A writer satisfies a reader's condition only if it has the same keyword, with a schema that is at
least as strict. A writer's schema that satisfies the condition only through other keywords is
reported as incompatible.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_broker.schemas.formats.json_parts import Alternative, Node

_STRING_SCHEMA = {"type": "string"}
_OBJECT_SCHEMA = {"type": "object"}
_EQUAL_ONLY = ("unevaluatedProperties", "unevaluatedItems")


class Conditions:
    """Compares the conditions of two schemas.

    Args:
        fits: Returns whether a reader's schema accepts every value that satisfies all the given
            subschemas of a writer.
        is_same: Returns whether two subschemas are equal.
    """

    def __init__(
        self, fits: Callable[[Node, tuple[Node, ...]], bool], is_same: Callable[[Node, Node], bool]
    ) -> None:
        self._is_compatible = fits
        self._is_same = is_same

    def violated_keywords(
        self, reader: Node, alternative: Alternative, types: frozenset[str]
    ) -> Iterator[str]:
        """Yield the reader's keywords that may reject the writer's values of these types."""
        checks = {"not": self._satisfies_not, "if": self._satisfies_if}
        if "array" in types:
            checks["contains"] = self._satisfies_contains
        if "object" in types:
            checks |= {
                "propertyNames": self._satisfies_property_names,
                "dependentSchemas": self._satisfies_dependent_schemas,
            }
        for key, is_satisfied in checks.items():
            if key in reader.contents and not is_satisfied(
                reader, _parts_with_keyword(alternative, key)
            ):
                yield key
        for key in _EQUAL_ONLY:
            if key in reader.contents and not self._matching_writers(
                reader, _parts_with_keyword(alternative, key), key
            ):
                yield key

    def _matching_writers(self, reader: Node, writers: list[Node], key: str) -> list[Node]:
        """Return the writer schemas whose subschema at ``key`` equals the reader's."""
        return [
            each
            for each in writers
            if self._is_same(_subschema_at(reader, key), _subschema_at(each, key))
        ]

    def _satisfies_not(self, reader: Node, writers: list[Node]) -> bool:
        return any(
            self._is_compatible(_subschema_at(each, "not"), (_subschema_at(reader, "not"),))
            for each in writers
        )

    def _satisfies_if(self, reader: Node, writers: list[Node]) -> bool:
        matching = self._matching_writers(reader, writers, "if")
        return all(
            self._is_compatible(
                _subschema_at(reader, key), tuple(_subschema_at(each, key) for each in matching)
            )
            for key in ("then", "else")
        )

    def _satisfies_contains(self, reader: Node, writers: list[Node]) -> bool:
        wanted = reader.contents
        if "maxContains" in wanted:  # a wider schema would count more items
            most = wanted["maxContains"]
            matching = self._matching_writers(reader, writers, "contains")
            writers = [
                each for each in matching if each.contents.get("maxContains", most + 1) <= most
            ]
        return any(
            each.contents.get("minContains", 1) >= wanted.get("minContains", 1)
            and self._is_compatible(
                _subschema_at(reader, "contains"), (_subschema_at(each, "contains"),)
            )
            for each in writers
        )

    def _satisfies_property_names(self, reader: Node, writers: list[Node]) -> bool:
        writer_parts = (_subschema_at(each, "propertyNames") for each in writers)
        return self._is_compatible(
            _subschema_at(reader, "propertyNames"), (*writer_parts, reader.part(_STRING_SCHEMA))
        )

    def _satisfies_dependent_schemas(self, reader: Node, writers: list[Node]) -> bool:
        writer_parts = [_subschema_at(each, "dependentSchemas") for each in writers]
        return all(
            self._is_compatible(
                reader.part(inner),
                (
                    *(_subschema_at(each, name) for each in writer_parts),
                    reader.part(_OBJECT_SCHEMA),
                ),
            )
            for name, inner in reader.contents["dependentSchemas"].items()
        )


def _parts_with_keyword(alternative: Alternative, key: str) -> list[Node]:
    return [part for part in alternative.parts if key in part.contents]


def _subschema_at(part: Node, key: str) -> Node:
    """The schema under a keyword; it admits anything if the keyword is missing."""
    return part.part(part.contents.get(key, True))
