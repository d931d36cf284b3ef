"""Read Kafka settings from ``KAFKA_*`` variables, in an env file, a Compose file or a pod.

The Apache and Confluent images spell ``num.partitions`` as ``KAFKA_NUM_PARTITIONS``, with ``__``
for ``_`` and ``___`` for ``-``. Bitnami's images use the prefix ``KAFKA_CFG_``. Other variables are
skipped. References such as ``$HOST`` are not expanded: they are reported as unresolved.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_migrate.config.properties import Entry, Section
from streambus_migrate.config.server_keys import SERVER
from streambus_migrate.config.yaml_file import is_null, line_of, text_of
from streambus_migrate.errors import NotPropertiesError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    import yaml

    from streambus_migrate.config.yaml_file import YamlFile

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

_ENV_LINE = re.compile(
    r"""[ \t]*(?:export[ \t]+)?(?P<name>\w+)[ \t]*
        (?:=[ \t]*(?:"(?P<double>(?:[^"\\]|\\[\s\S])*)"[ \t]*(?:\#.*)?
                    |'(?P<single>[^']*)'[ \t]*(?:\#.*)?
                    |(?P<bare>(?![ \t"']).*)))?\n
        |(?P<other>.*)\n""",
    re.VERBOSE,
)


def read_env_file(text: str) -> Section:
    """Read lines of ``NAME=VALUE``."""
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
    return section_of("", variables, ignored)


def _normalize_references(name: str, value: str | None) -> str:
    """Normalize environment references to ``${NAME}``, which is later reported as unresolved."""
    if value is None:
        return f"${{{name}}}"
    return re.sub(r"\$(\$|[A-Za-z_]\w*)", lambda m: "$" if m[1] == "$" else f"${{{m[1]}}}", value)


def _key(variable: str) -> str:
    name = variable.removeprefix(_BITNAMI_PREFIX).removeprefix(_PREFIX).lower()
    return re.sub("_{1,3}", lambda match: _SEPARATORS[match[0]], name)


def section_of(
    name: str, variables: Iterable[Entry], ignored: Iterable[tuple[int, str]] = ()
) -> Section:
    """Translate variables into the properties that they stand for."""
    entries, unneeded = [], []
    # The last entry for a key wins, so sort KAFKA_CFG_* last: it overrides KAFKA_*.
    for each in sorted(variables, key=lambda each: each.key.startswith(_BITNAMI_PREFIX)):
        if _IMAGE_VARIABLE.fullmatch(each.key):
            unneeded.append((each.line, each.key))
        elif each.key.startswith(_PREFIX):
            entries.append(Entry(each.line, _key(each.key), each.value))
    kind = "server" if any(entry.key in _BROKER_KEYS for entry in entries) else None
    return Section(name, kind, tuple(entries), tuple(ignored), tuple(unneeded))


def read_compose_file(file: YamlFile, root: yaml.Node) -> list[Section]:
    """Return a section for each service that is a Kafka broker; none if there is no service.

    Raises:
        NotPropertiesError: No service has Kafka settings.
    """
    sections = []
    for name, node in (file.mapping(root, "services") or file.mapping(root)).items():
        service = file.mapping(node)
        ignored = [
            (
                line_of(service[key]),
                f"{key} is not followed; convert `docker compose config` instead",
            )
            for key in ("env_file", "extends")
            if key in service
        ]
        if ignored or "environment" in service:
            found = _service_variables(file, service.get("environment"))
            sections.append(section_of(f"service {name}", found, ignored))
    brokers = [each for each in sections if each.kind] or [
        each for each in sections if any(entry.key in SERVER.rules for entry in each.entries)
    ]
    if not brokers and (sections or file.mapping(root, "services")):
        problem = "no service has broker settings in its environment; pass its env_file instead"
        raise NotPropertiesError(file.path, problem)
    return [replace(each, kind="server", brokers=len(brokers)) for each in brokers]


def _service_variables(file: YamlFile, node: yaml.Node | None) -> Iterator[Entry]:
    for name, value in file.mapping(node).items():
        is_set = isinstance(value.value, str) and not is_null(value)
        yield Entry(
            line_of(value), name, _normalize_references(name, value.value if is_set else None)
        )
    for item in file.sequence(node):
        name, equals, text = text_of(item).partition("=")
        yield Entry(line_of(item), name, _normalize_references(name, text if equals else None))


def read_containers(file: YamlFile, workload: yaml.Node, title: str) -> list[Section]:
    """Return a section for each Kafka broker among the containers of a Kubernetes workload."""
    spec = file.mapping(workload, "spec")
    pod = file.mapping(spec.get("template"), "spec") or spec
    replicas = text_of(spec.get("replicas"))[:9]
    # A workload with one replica may be one of several.
    brokers = int(replicas) if replicas.isdecimal() and int(replicas) > 1 else None
    sections = []
    for container in map(file.mapping, file.sequence(pod.get("containers"))):
        found = []
        for node in file.sequence(container.get("env")):
            fields = file.mapping(node)
            name, value = text_of(fields.get("name")), fields.get("value")
            is_known = "valueFrom" not in fields and (value is None or isinstance(value.value, str))
            found.append(Entry(line_of(node), name, text_of(value) if is_known else f"${{{name}}}"))
        ignored = [
            (line_of(container[key]), f"{key} is not followed, and may change settings")
            for key in ("envFrom", "command", "args")
            if key in container
        ]
        sections.append(section_of(f"{title}/{text_of(container.get('name'))}", found, ignored))
    return [replace(each, brokers=brokers) for each in sections if each.kind]
