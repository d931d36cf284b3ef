"""Find the Kafka configurations in a file of any supported format, and refuse other formats."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.text import decode_text, with_lf
from streambus_migrate.config import kubernetes, properties, variables
from streambus_migrate.config.formats import Format, detect_format
from streambus_migrate.config.kinds import TABLES, other_program
from streambus_migrate.config.properties import Entry, Section
from streambus_migrate.config.yaml_file import YamlFile, line_of, text_of
from streambus_migrate.errors import NotPropertiesError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    import yaml

    from streambus_migrate.config.kubernetes import Resource

YAML_BYTES_MAX = 8 * 1024 * 1024  # several thousand topics, as kubectl prints them
_SUPPORTED = "pass Kafka properties, an env file, a Compose file or Kubernetes resources"
_WORKLOADS = ("Pod", "Deployment", "StatefulSet", "DaemonSet", "ReplicationController")
_NO_SETTINGS = "has no settings of a Kafka broker, topic, producer or consumer"
_MSK = (
    "is an Amazon MSK configuration, which omits MSK's own defaults; convert the output of"
    " `kafka-configs.sh --describe --all --broker ID` instead"
)
_SKIPPED = {
    **dict.fromkeys(_WORKLOADS, "has no broker's KAFKA_* variables; arguments are not read"),
    "": "is neither a Compose file nor a Kubernetes resource; for Helm values, convert the output"
    " of `helm template`",
    "KafkaNodePool": "has no settings of its own; put it in one file with its Kafka resource",
    "KafkaUser": "is not converted; `streambus migrate acls` and `quotas` copy from the cluster",
}


def read_sections(path: str, content: bytes, warn: Callable[[str], None]) -> list[Section]:
    """Return a section for each broker, topic or client that a file configures.

    Args:
        path: The file's path, for its suffix and for messages.
        content: The bytes of the file.
        warn: Receives a message for each part of the file that is skipped.

    Raises:
        NotPropertiesError: The file is malformed, has an unsupported format, or is YAML without
            Kafka settings.
    """
    found = detect_format(path, content)
    if found is Format.YAML:
        try:
            return _Documents(YamlFile(path, decode(path, content))).read(warn)
        except RecursionError:
            raise NotPropertiesError(path, "is nested too deeply") from None
    if found is Format.STARTUP_LOG and (logged := properties.parse_log(content)):
        return logged
    if len(content) > properties.FILE_BYTES_MAX:
        raise NotPropertiesError(path, f"is larger than {properties.FILE_BYTES_MAX // 1024} KiB")
    if found is Format.VARIABLES:
        return [variables.read_env_file(decode(path, content))]
    if found is Format.PROPERTIES:
        return properties.parse(path, content)
    raise NotPropertiesError(path, f"is {found}; {_SUPPORTED}")


def decode(path: str, content: bytes) -> str:
    """Decode a file's text, with LF line ends; raise `NotPropertiesError` if it is not text."""
    try:
        return decode_text(b"".join(with_lf((content,))), path)
    except InputError as exc:
        raise NotPropertiesError(path, exc.problem) from exc


def _has_kafka_key(keys: Iterable[str]) -> bool:
    """Keys without a dot, such as ``port``, also occur in unrelated files."""
    return any("." in key and key in table.rules for key in keys for table in TABLES.values())


class _Documents:
    """Passes each document of a YAML file to its reader."""

    def __init__(self, file: YamlFile) -> None:
        self._file = file
        self._skipped: list[str] = []

    def read(self, warn: Callable[[str], None]) -> list[Section]:
        file, sections = self._file, []
        resources = list(kubernetes.find_resources(file, file.documents))
        clusters = [each for each in resources if each.kind == "Kafka"]
        for resource in resources:
            found = self._read_resource(resource, resources)
            sections += found
            if not found and not any(kubernetes.is_pool_of(file, resource, it) for it in clusters):
                title = resource.title or f"the document at line {line_of(resource.node)}"
                reason = _SKIPPED.get(resource.kind, _NO_SETTINGS)
                if resource.kind.startswith("Kafka") and resource.group != kubernetes.STRIMZI:
                    reason = f"is not Strimzi's: its apiVersion is not in {kubernetes.STRIMZI}"
                self._skipped.append(f"{title} {reason}")
        if not sections:
            problem = self._skipped[0] if self._skipped else "the file is empty"
            raise NotPropertiesError(file.path, f"nothing to convert: {problem}")
        for message in self._skipped:
            warn(f"{file.path}: skipped: {message}")
        return sections

    def _read_resource(self, resource: Resource, others: Sequence[Resource]) -> list[Section]:
        file, node = self._file, resource.node
        match resource.group, resource.kind:
            case kubernetes.STRIMZI, "KafkaTopic":
                return [kubernetes.read_topic(file, resource)]
            case kubernetes.STRIMZI, "Kafka":
                pools = [each for each in others if kubernetes.is_pool_of(file, each, resource)]
                return [kubernetes.read_cluster(file, resource, pools)]
            case "", "ConfigMap":
                return list(self._read_config_map(resource))
            case _, kind if kind in _WORKLOADS:
                return variables.read_containers(file, node, resource.title)
            case "", "" if _has_kafka_key(file.mapping(node)):
                return [Section("", None, file.settings(node))]
            case "", "" if "ServerProperties" in file.mapping(node):
                raise NotPropertiesError(file.path, _MSK)
            case "", "":
                return variables.read_compose_file(file, node)
        return []

    def _read_config_map(self, resource: Resource) -> Iterator[Section]:
        """A ConfigMap's values are whole files, single settings, or variables."""
        single = []
        for key, node in self._file.mapping(resource.node, "data").items():
            text = text_of(node)
            is_file = key.endswith((".properties", ".env")) or "\n" in text.strip()
            is_file |= "=" in text and _has_kafka_key([text.partition("=")[0].strip()])
            if is_file and not key.startswith("KAFKA_") and not _has_kafka_key([key]):
                yield from self._read_embedded(f"{resource.title}/{key}", node)
            else:
                single.append(Entry(line_of(node), key, text))
        for key in self._file.mapping(resource.node, "binaryData"):
            self._skipped.append(f"{resource.title}/{key} is binary data")
        for section in (
            Section(resource.title, None, tuple(single)),
            variables.section_of(resource.title, single),
        ):
            if _has_kafka_key(entry.key for entry in section.entries):
                yield section

    def _read_embedded(self, title: str, node: yaml.Node) -> Iterator[Section]:
        content = text_of(node).encode(errors="replace")
        found = detect_format(title, content)
        if found not in (Format.PROPERTIES, Format.VARIABLES):
            self._skipped.append(f"{title} is {found}, not Kafka properties")
            return

        def line_in_file(line: int) -> int:
            return line_of(node) + (line if node.style == "|" else 0)

        for each in read_sections(f"{self._file.path}: {title}", content, self._skipped.append):
            if other_program(each) or not _has_kafka_key(entry.key for entry in each.entries):
                self._skipped.append(f"{title} {_NO_SETTINGS}")
                continue
            yield replace(
                each,
                name=f"{title} {each.name}".strip(),
                entries=tuple(replace(it, line=line_in_file(it.line)) for it in each.entries),
                ignored=tuple((line_in_file(line), why) for line, why in each.ignored),
                unneeded=tuple((line_in_file(line), name) for line, name in each.unneeded),
            )
