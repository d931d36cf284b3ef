"""Reconciles a topic with its resource."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.topics import parse_topic_settings
from streambus_client.errors import TopicNotFoundError
from streambus_operator.errors import BlockedError
from streambus_operator.resources import Document, Outcome, name_in_cluster

if TYPE_CHECKING:
    from streambus_client import Admin, TopicDescription


def reconcile(admin: Admin, resource: Document) -> Outcome:
    """Create the topic, or alter it to match the resource.

    Raises:
        BlockedError: A setting is invalid. Nothing is changed.
        ClientError: The brokers reject the change (such as fewer partitions), or do not respond.
    """
    name, spec = name_in_cluster(resource), resource["spec"]
    wanted, errors = parse_topic_settings(spec.get("config", {}))
    if errors:
        raise BlockedError("; ".join(map(str, errors)))
    try:
        topic = admin.describe_topic(name)
    except TopicNotFoundError:
        partitions, factor = spec.get("partitions", -1), spec.get("replicationFactor", -1)
        admin.create_topic(name, partitions=partitions, replication_factor=factor, config=wanted)
        return Outcome()
    changes = _changes(topic, wanted, resource.get("status", {}).get("settings", ()))
    partitions = spec.get("partitions", len(topic.partitions))
    if partitions != len(topic.partitions):
        admin.alter_topic(name, partitions=partitions, config=changes)
    elif changes:
        admin.alter_topic(name, config=changes)
    factor = spec.get("replicationFactor")
    if factor is None or all(len(each.replicas) == factor for each in topic.partitions):
        return Outcome()
    # A partition under reassignment lists both old and new replicas. A second request would
    # redirect the reassignment.
    problems = admin.describe_cluster().troubles
    if not any(each.adding or each.removing for each in problems):
        admin.set_replication_factor(name, factor)
    return Outcome("Reassigning", "replicas are being moved")


def _changes(topic: TopicDescription, wanted: Document, managed: list[str]) -> Document:
    """Return the settings to change; None resets a setting that was removed from the resource.

    A setting that the resource never specified is left unchanged. Resetting the retention of an
    adopted topic would delete its records.
    """
    own = {key: text for key, text in topic.config.items() if topic.config_sources[key] == "topic"}
    present, _ = parse_topic_settings(own)
    target = dict.fromkeys(managed) | wanted
    return {key: value for key, value in target.items() if present.get(key) != value}
