"""Find the Kubernetes resources in YAML documents, and read those of Strimzi.

Source: Strimzi's custom resources Kafka, KafkaNodePool and KafkaTopic, versions v1beta2 and v1.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from streambus_migrate.config.properties import Entry, Note, Section
from streambus_migrate.config.rules import Disposition
from streambus_migrate.config.topic_keys import START_TIERING
from streambus_migrate.config.yaml_file import is_null, kafka_text, line_of, text_of
from streambus_migrate.errors import NotPropertiesError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    import yaml

    from streambus_migrate.config.values import Value
    from streambus_migrate.config.yaml_file import YamlFile

STRIMZI = "kafka.strimzi.io"
_SET_BY_OPERATOR = (
    "listeners", "advertised.", "broker.id", "broker.rack", "node.id", "log.dir", "process.roles",
    "controller.quorum.voters",
)  # fmt: skip
_CHART = "the values of StreamBus's Helm chart"
_NOT_NEEDED = {
    "replicas roles": "used only to count the brokers",
    "version metadataVersion": "clients and brokers agree on versions when they connect",
    "image jvmOptions jmxOptions logging brokerRackInitImage": "it configures the image or the JVM",
    "resources storage template livenessProbe readinessProbe": f"it configures pods: see {_CHART}",
    "metrics metricsConfig kafkaExporter jmxTrans": "metrics are at /metrics, for Prometheus",
    "zookeeper": "there is no ZooKeeper",
    "entityOperator maintenanceTimeWindows": "it configures Strimzi's operators",
}
_NOT_SUPPORTED = {
    "listeners": (
        "TLS, logins and access rules are not carried over, so the broker listens on loopback: set"
        f" listen and listeners, or securitySecret and externalAdvertise in {_CHART}"
    ),
    "authorization": "ACLs are not settings: `streambus migrate acls` copies them",
    "clusterCa clientsCa": "certificates are not carried over: see `streambus security init`",
    "rack": "the rack comes from a node's label; set rack for each broker",
    "quotas": "quotas are set on the running cluster: `streambus quota`",
    "tieredStorage": START_TIERING,
    "cruiseControl": "Cruise Control's goals are not carried over: see `streambus cluster`",
}
_FIELDS = {
    name: (fate, reason)
    for fate, reasons in (
        (Disposition.NOT_NEEDED, _NOT_NEEDED),
        (Disposition.NOT_SUPPORTED, _NOT_SUPPORTED),
    )
    for names, reason in reasons.items()
    for name in names.split()
}
_UNKNOWN = (Disposition.UNKNOWN, "unknown field of a Strimzi resource")
_COUNT_DIGITS_MAX = 9
_TOPIC_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")


class Resource(NamedTuple):
    """A Kubernetes resource; ``kind`` is empty for any other document."""

    group: str
    kind: str
    namespace: str
    name: str
    node: yaml.Node

    @property
    def title(self) -> str:
        """The kind and the name, as in ``KafkaTopic shop/orders``."""
        return f"{self.kind} {'/'.join(filter(None, (self.namespace, self.name)))}".strip()


def find_resources(
    file: YamlFile, nodes: Iterable[yaml.Node], item_kind: str = ""
) -> Iterator[Resource]:
    """Yield each document, with lists replaced by their items."""
    for node in nodes:
        fields, metadata = file.mapping(node), file.mapping(node, "metadata")
        kind = text_of(fields.get("kind")) or item_kind
        items = file.sequence(fields.get("items") if kind.endswith("List") else node)
        if items:  # the API server omits the kind of a ConfigMapList's items
            yield from find_resources(file, items, kind.removesuffix("List"))
        else:
            group = text_of(fields.get("apiVersion")).rpartition("/")[0]
            namespace, name = text_of(metadata.get("namespace")), text_of(metadata.get("name"))
            yield Resource(group, kind, namespace, name, node)


def read_topic(file: YamlFile, topic: Resource) -> Section:
    """Read a KafkaTopic.

    Raises:
        NotPropertiesError: The name, a count or the settings are malformed.
    """
    spec = file.mapping(topic.node, "spec")
    name = text_of(spec.pop("topicName", None)) or topic.name
    if not _TOPIC_NAME.fullmatch(name):
        problem = "a KafkaTopic needs a name of 1 to 249 ASCII letters, digits, '.', '_' or '-'"
        raise NotPropertiesError(file.path, problem, line_of(topic.node))
    creation: dict[str, Value] = {"name": name}
    entries, notes = file.settings(spec.pop("config", None)), []
    for key, argument in (("partitions", "partitions"), ("replicas", "replication_factor")):
        if not is_null(node := spec.pop(key, None)):
            count = creation[argument] = _count(file, node, 1)
            reason = f"create the topic with --{argument.replace('_', '-')} {count}"
            notes.append(
                Note(line_of(node), f"spec.{key}", Disposition.CONVERTED, reason, str(count))
            )
    notes += [Note(line_of(node), f"spec.{key}", *_UNKNOWN) for key, node in spec.items()]
    return Section(topic.title, "topic", entries, notes=tuple(notes), creation=creation)


def is_pool_of(file: YamlFile, pool: Resource, cluster: Resource) -> bool:
    """Whether one resource is a KafkaNodePool of the other."""
    if (pool.kind, cluster.kind, cluster.group) != ("KafkaNodePool", "Kafka", STRIMZI):
        return False
    label = file.mapping(pool.node, "metadata", "labels").get("strimzi.io/cluster")
    return text_of(label) == cluster.name and len({pool.namespace, cluster.namespace} - {""}) <= 1


def read_cluster(file: YamlFile, cluster: Resource, pools: Sequence[Resource]) -> Section:
    """Read a Kafka resource with its KafkaNodePools, as the settings that all its brokers share.

    Raises:
        NotPropertiesError: A count or the settings are malformed.
    """
    spec = file.mapping(cluster.node, "spec")
    kafka = file.mapping(spec.pop("kafka", None))
    given, entries = file.settings(kafka.pop("config", None)), _listeners(file, kafka)
    if entries:
        del kafka["listeners"]
    notes = [*_notes("spec", spec), *_notes("spec.kafka", kafka)]
    for entry in given:
        if entry.key.startswith(_SET_BY_OPERATOR):
            reason = "Strimzi ignores this key, and sets it itself"
            notes.append(Note(entry.line, entry.key, Disposition.OVERRIDDEN, reason))
        else:
            entries.append(entry)
    brokers = 0 if pools else _count(file, kafka.get("replicas"))
    for pool in pools:
        fields = file.mapping(pool.node, "spec")
        notes += _notes("pool.spec", fields)
        if "broker" in map(text_of, file.sequence(fields.get("roles"))):
            brokers += _count(file, fields.get("replicas"))
    return Section(cluster.title, "server", tuple(entries), notes=tuple(notes), brokers=brokers)


def _listeners(file: YamlFile, kafka: Mapping[str, yaml.Node]) -> list[Entry]:
    """Express the listeners as Kafka's settings; empty if any is protected or malformed."""
    listeners = [file.mapping(each) for each in file.sequence(kafka.get("listeners"))]
    is_open = is_null(kafka.get("authorization")) and all(
        each.keys() <= {"name", "port", "type", "tls", "configuration"}
        and "tls" in each
        and kafka_text(each["tls"]) == "false"
        and re.fullmatch(r"[a-z0-9]{1,25}", text_of(each.get("name")))
        for each in listeners
    )
    if not (listeners and is_open):
        return []
    listeners.sort(key=lambda each: text_of(each.get("type")) != "internal")
    ports = [(text_of(each["name"]), text_of(each.get("port"))) for each in listeners]
    settings = {
        "listeners": ",".join(f"{name}://:{port}" for name, port in ports),
        "listener.security.protocol.map": ",".join(f"{name}:PLAINTEXT" for name, _ in ports),
        "inter.broker.listener.name": ports[0][0],
    }
    return [Entry(line_of(kafka["listeners"]), key, value) for key, value in settings.items()]


def _notes(prefix: str, fields: Mapping[str, yaml.Node]) -> Iterator[Note]:
    for key, node in fields.items():
        given = text_of(node) if key in _FIELDS else ""
        yield Note(line_of(node), f"{prefix}.{key}", *_FIELDS.get(key, _UNKNOWN), given or None)


def _count(file: YamlFile, node: yaml.Node | None, minimum: int = 0) -> int:
    text = "0" if is_null(node) else kafka_text(node)
    if not text.isdecimal() or len(text) > _COUNT_DIGITS_MAX or int(text) < minimum:
        problem = f"a count must be a whole number of at least {minimum}"
        raise NotPropertiesError(file.path, problem, line_of(node))
    return int(text)
