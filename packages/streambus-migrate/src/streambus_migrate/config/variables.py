"""Read Kafka settings from ``KAFKA_*`` variables, in an env file or a Compose file.

The Apache and Confluent images spell ``num.partitions`` as ``KAFKA_NUM_PARTITIONS``, with ``__``
for ``_`` and ``___`` for ``-``. Bitnami's images use the prefix ``KAFKA_CFG_``. Other variables are
skipped. References such as ``$HOST`` are not expanded: they are reported as unresolved.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import yaml

from streambus_client.errors import InputError
from streambus_client.inputs.text import decode_text, with_lf
from streambus_migrate.config.properties import Entry, Section
from streambus_migrate.config.server_keys import SERVER
from streambus_migrate.errors import NotPropertiesError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_PREFIX, _BITNAMI_PREFIX = "KAFKA_", "KAFKA_CFG_"
_SEPARATORS = {"_": ".", "__": "_", "___": "-"}
_IMAGE_VARIABLE = re.compile(
    r"KAFKA_(\w*OPTS|JMX_\w+|\w*LOG4J_\w+|VERSION|HOME|(KRAFT_)?CLUSTER_ID|ENABLE_KRAFT)"
)
"""Variables for the image's start script or the JVM; they never reach server.properties."""
_BROKER_KEYS = frozenset(
    {"broker.id", "node.id", "listeners", "advertised.listeners", "process.roles"}
)
"""Keys that distinguish a broker from consoles and proxies that also use ``KAFKA_*`` variables."""

_COMPOSE_FILE = re.compile(rb"^[ \t]+(?:environment|env_file)[ \t]*:|^services:\s*$", re.MULTILINE)
_ENV_FILE = re.compile(rb"^(?:\xef\xbb\xbf)?[ \t]*(?:export[ \t]+)?KAFKA_\w+[ \t]*=", re.MULTILINE)
_PROPERTY = re.compile(rb"^[a-z]+(?:\.[a-z]+)+[ \t]*=", re.MULTILINE)
_ENV_LINE = re.compile(
    r"""[ \t]*(?:export[ \t]+)?(?P<name>\w+)[ \t]*
        (?:=[ \t]*(?:"(?P<double>(?:[^"\\]|\\[\s\S])*)"[ \t]*(?:\#.*)?
                    |'(?P<single>[^']*)'[ \t]*(?:\#.*)?
                    |(?P<bare>(?![ \t"']).*)))?\n
        |(?P<other>.*)\n""",
    re.VERBOSE,
)
_MERGE_TAG, _NULL_TAG = "tag:yaml.org,2002:merge", "tag:yaml.org,2002:null"
_NODES_MAX = 200_000
"""A limit on the YAML nodes that are visited: aliases let a small file stand for a huge one."""


def parse_variables(path: str, content: bytes) -> list[Section] | None:
    """Parse an env file into one section, or a Compose file into one for each broker service.

    Returns:
        None if the content is neither an env file nor a Compose file.

    Raises:
        NotPropertiesError: The content is not valid text or YAML, or no service has Kafka settings.
    """
    content = b"".join(with_lf((content,)))
    is_compose = _COMPOSE_FILE.search(content)
    if not is_compose and (not _ENV_FILE.search(content) or _PROPERTY.search(content)):
        return None
    try:
        text = decode_text(content, path)
    except InputError as exc:
        raise NotPropertiesError(path, exc.problem) from exc
    return _ComposeFile(path).parse(text) if is_compose else [_parse_env_file(text)]


def _parse_env_file(text: str) -> Section:
    variables, ignored, line = [], [], 1
    for match in _ENV_LINE.finditer(text + "\n"):
        if match["name"]:
            value = match["double"]
            if match["bare"] is not None:
                value = re.split(r"\s#", match["bare"])[0]
            value = (
                _normalize_references(match["name"], value)
                if match["single"] is None
                else match["single"]
            )
            variables.append(Entry(line, match["name"], value))
        elif match["other"].strip()[:1] not in ("", "#"):
            ignored.append((line, "is not NAME=VALUE, or has an unmatched quote"))
        line += match[0].count("\n")
    return _section("", variables, ignored)


def _normalize_references(name: str, value: str | None) -> str:
    """Normalize environment references to ``${NAME}``, which is later reported as unresolved."""
    if value is None:
        return f"${{{name}}}"
    return re.sub(r"\$(\$|[A-Za-z_]\w*)", lambda m: "$" if m[1] == "$" else f"${{{m[1]}}}", value)


def _key(variable: str) -> str:
    name = variable.removeprefix(_BITNAMI_PREFIX).removeprefix(_PREFIX).lower()
    return re.sub("_{1,3}", lambda match: _SEPARATORS[match[0]], name)


def _section(name: str, variables: Iterable[Entry], ignored: Iterable[tuple[int, str]]) -> Section:
    entries, unneeded = [], []
    # The last entry for a key wins, so sort KAFKA_CFG_* last: it overrides KAFKA_*.
    for each in sorted(variables, key=lambda each: each.key.startswith(_BITNAMI_PREFIX)):
        if _IMAGE_VARIABLE.fullmatch(each.key):
            unneeded.append((each.line, each.key))
        elif each.key.startswith(_PREFIX):
            entries.append(Entry(each.line, _key(each.key), each.value))
    kind = "server" if any(entry.key in _BROKER_KEYS for entry in entries) else None
    return Section(name, kind, tuple(entries), tuple(ignored), tuple(unneeded))


class _ComposeFile:
    """Reads YAML nodes instead of objects: nodes have line numbers, and keep values as text."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._nodes_left = _NODES_MAX

    def parse(self, text: str) -> list[Section]:
        """Return a section for each service that is a Kafka broker."""
        try:
            root = self._mapping(yaml.compose(text, yaml.SafeLoader))
            services = self._mapping(root["services"]) if "services" in root else root
            sections = [self._service(name, node) for name, node in services.items()]
        except yaml.YAMLError as exc:  # its message quotes the file, which may hold secrets
            mark = getattr(exc, "problem_mark", None)
            line = mark.line + 1 if mark else 1
            raise NotPropertiesError(self._path, "is not valid YAML", line) from None
        except RecursionError:
            raise NotPropertiesError(self._path, "is nested too deeply") from None
        brokers = [each for each in sections if each.kind] or [
            Section(each.name, "server", each.entries, each.ignored, each.unneeded)
            for each in sections
            if any(entry.key in SERVER.rules for entry in each.entries)
        ]
        if not brokers:
            problem = "no service has broker settings in its environment; pass its env_file instead"
            raise NotPropertiesError(self._path, problem)
        return brokers

    def _service(self, name: str, node: yaml.Node) -> Section:
        service = self._mapping(node)
        ignored = [
            (_line(service[key]), f"{key} is not followed; convert `docker compose config` instead")
            for key in ("env_file", "extends")
            if key in service
        ]
        return _section(f"service {name}", self._variables(service.get("environment")), ignored)

    def _variables(self, node: yaml.Node | None) -> Iterator[Entry]:
        for name, value in self._mapping(node).items():
            is_set = isinstance(value, yaml.ScalarNode) and value.tag != _NULL_TAG
            yield Entry(
                _line(value), name, _normalize_references(name, value.value if is_set else None)
            )
        if isinstance(node, yaml.SequenceNode):
            for item in self._children(node):
                if isinstance(item, yaml.ScalarNode):
                    name, equals, text = item.value.partition("=")
                    yield Entry(
                        _line(item), name, _normalize_references(name, text if equals else None)
                    )

    def _mapping(self, node: yaml.Node | None) -> dict[str, yaml.Node]:
        """Return a YAML mapping's values by key, with ``<<`` merged; empty for other nodes."""
        found: dict[str, yaml.Node] = {}
        if isinstance(node, yaml.MappingNode):
            for key, value in self._children(node):
                if key.tag == _MERGE_TAG:
                    is_list = isinstance(value, yaml.SequenceNode)
                    for merged in self._children(value) if is_list else [value]:
                        found = self._mapping(merged) | found
                elif isinstance(key, yaml.ScalarNode):
                    found[key.value] = value
        return found

    def _children(self, node: yaml.Node) -> list[yaml.Node]:
        self._nodes_left -= len(node.value)
        if self._nodes_left < 0:
            raise NotPropertiesError(self._path, "has aliases that expand to too many values")
        return list(node.value)


def _line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1
