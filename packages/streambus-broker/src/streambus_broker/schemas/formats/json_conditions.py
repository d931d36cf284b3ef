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

_A_NAME = {"type": "string"}
_AN_OBJECT = {"type": "object"}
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
        self._fits = fits
        self._is_same = is_same

    def broken(self, reader: Node, way: Alternative, types: frozenset[str]) -> Iterator[str]:
        """Yield the reader's keywords that may reject the writer's values of these types."""
        checks = {"not": self._excludes_less, "if": self._follows}
        if "array" in types:
            checks["contains"] = self._contains
        if "object" in types:
            checks |= {"propertyNames": self._names, "dependentSchemas": self._dependents}
        for key, is_kept in checks.items():
            if key in reader.contents and not is_kept(reader, _having(way, key)):
                yield key
        for key in _EQUAL_ONLY:
            if key in reader.contents and not self._alike(reader, _having(way, key), key):
                yield key

    def _alike(self, reader: Node, writers: list[Node], key: str) -> list[Node]:
        """Return the writer schemas whose subschema at ``key`` equals the reader's."""
        return [each for each in writers if self._is_same(_under(reader, key), _under(each, key))]

    def _excludes_less(self, reader: Node, writers: list[Node]) -> bool:
        return any(self._fits(_under(each, "not"), (_under(reader, "not"),)) for each in writers)

    def _follows(self, reader: Node, writers: list[Node]) -> bool:
        alike = self._alike(reader, writers, "if")
        return all(
            self._fits(_under(reader, key), tuple(_under(each, key) for each in alike))
            for key in ("then", "else")
        )

    def _contains(self, reader: Node, writers: list[Node]) -> bool:
        wanted = reader.contents
        if "maxContains" in wanted:  # a wider schema would count more items
            most = wanted["maxContains"]
            alike = self._alike(reader, writers, "contains")
            writers = [each for each in alike if each.contents.get("maxContains", most + 1) <= most]
        return any(
            each.contents.get("minContains", 1) >= wanted.get("minContains", 1)
            and self._fits(_under(reader, "contains"), (_under(each, "contains"),))
            for each in writers
        )

    def _names(self, reader: Node, writers: list[Node]) -> bool:
        theirs = (_under(each, "propertyNames") for each in writers)
        return self._fits(_under(reader, "propertyNames"), (*theirs, reader.part(_A_NAME)))

    def _dependents(self, reader: Node, writers: list[Node]) -> bool:
        theirs = [_under(each, "dependentSchemas") for each in writers]
        return all(
            self._fits(
                reader.part(inner),
                (*(_under(each, name) for each in theirs), reader.part(_AN_OBJECT)),
            )
            for name, inner in reader.contents["dependentSchemas"].items()
        )


def _having(way: Alternative, key: str) -> list[Node]:
    return [part for part in way.parts if key in part.contents]


def _under(part: Node, key: str) -> Node:
    """The schema under a keyword; it admits anything if the keyword is missing."""
    return part.part(part.contents.get(key, True))
