"""Read YAML and JSON as nodes instead of objects: nodes have line numbers, and keep their text."""

from __future__ import annotations

import re
from contextlib import suppress

import yaml

from streambus_migrate.config.properties import Entry
from streambus_migrate.errors import NotPropertiesError

_TAG = "tag:yaml.org,2002:"
_NODES_MAX = 200_000
"""A limit on the nodes visited beyond the file's size: aliases can stand for a huge document."""
_EXPONENT = re.compile(r"[+-]?[0-9.]{1,30}[eE][+-]?[0-9]{1,2}")


class YamlFile:
    """The documents of one file.

    Attributes:
        path: The file's path, for error messages.
        documents: The root nodes, without those of empty documents.

    Raises:
        NotPropertiesError: The text is not valid YAML.
    """

    def __init__(self, path: str, text: str) -> None:
        self.path = path
        self._nodes_left = _NODES_MAX + len(text)
        if text.lstrip().startswith(("{", "[")):
            text = text.replace("\t", " ")  # JSON may be indented with tabs, unlike YAML
        try:
            roots = list(yaml.compose_all(text, yaml.SafeLoader))
        except yaml.YAMLError as exc:  # its message quotes the file, which may hold secrets
            mark = getattr(exc, "problem_mark", None)
            problem = "is not valid YAML or JSON"
            if "{{" in text:
                problem += "; render a template first, as with `helm template`"
            raise NotPropertiesError(path, problem, mark.line + 1 if mark else 1) from None
        self.documents = [root for root in roots if not is_null(root)]

    def mapping(self, node: yaml.Node | None, *keys: str) -> dict[str, yaml.Node]:
        """The mapping under a path of keys, with ``<<`` merged; empty if there is none."""
        found: dict[str, yaml.Node] = {}
        if isinstance(node, yaml.MappingNode):
            for key, value in self._children(node):
                if key.tag == _TAG + "merge":
                    for merged in self.sequence(value) or [value]:
                        found = self.mapping(merged) | found
                elif isinstance(key, yaml.ScalarNode):
                    found[key.value] = value
        return self.mapping(found.get(keys[0]), *keys[1:]) if keys else found

    def sequence(self, node: yaml.Node | None) -> list[yaml.Node]:
        """The items of a sequence; empty for other nodes."""
        return self._children(node) if isinstance(node, yaml.SequenceNode) else []

    def settings(self, node: yaml.Node | None) -> tuple[Entry, ...]:
        """Read a mapping of Kafka settings. Lists are joined by commas; null means unset.

        Raises:
            NotPropertiesError: The node is not a mapping, or has a nested value.
        """
        if not is_null(node) and not isinstance(node, yaml.MappingNode):
            raise NotPropertiesError(self.path, "settings must be KEY: VALUE", line_of(node))
        entries = []
        for key, value in self.mapping(node).items():
            items = self.sequence(value) if isinstance(value, yaml.SequenceNode) else [value]
            if not all(isinstance(item, yaml.ScalarNode) for item in items):
                problem = "a setting has a nested value; if this is a template, render it first"
                raise NotPropertiesError(self.path, problem, line_of(value))
            if not is_null(value):
                entries.append(Entry(line_of(value), key, ",".join(map(kafka_text, items))))
        return tuple(entries)

    def _children(self, node: yaml.Node) -> list[yaml.Node]:
        self._nodes_left -= sum(1 + len(text_of(_value(each))) // 16 for each in node.value)
        if self._nodes_left < 0:
            raise NotPropertiesError(self.path, "has aliases that expand to too many values")
        return list(node.value)


def _value(child: yaml.Node | tuple[yaml.Node, yaml.Node]) -> yaml.Node:
    return child[1] if isinstance(child, tuple) else child


def line_of(node: yaml.Node) -> int:
    """The line on which a node begins, from 1."""
    return int(node.start_mark.line) + 1


def is_null(node: yaml.Node | None) -> bool:
    """Whether a value is absent or null."""
    return node is None or node.tag == _TAG + "null"


def text_of(node: yaml.Node | None) -> str:
    """A scalar as it is written; empty for null and for other nodes."""
    return str(node.value) if isinstance(node, yaml.ScalarNode) and not is_null(node) else ""


def kafka_text(node: yaml.Node) -> str:
    """A scalar as Kafka spells it: YAML also allows ``no``, ``1_000`` and ``6.048e+08``."""
    text, constructor = text_of(node), yaml.constructor.SafeConstructor()
    with suppress(ValueError, LookupError):  # an explicit tag may not fit the text
        if text and node.tag in (_TAG + "bool", _TAG + "int"):
            return str(constructor.construct_object(node)).lower()
        if node.tag == _TAG + "float" or (_EXPONENT.fullmatch(text) and node.style is None):
            return str(int(float(text))) if float(text).is_integer() else text
    return text
