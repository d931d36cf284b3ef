"""The effects of a metadata command."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.acls import Acls
    from streambus_broker.controller.backup import BackupRecord
    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.commands import ChangeSchemas
    from streambus_broker.controller.grants import Grant
    from streambus_broker.controller.join_tokens import JoinToken
    from streambus_broker.controller.link_records import LinkRecord
    from streambus_broker.controller.records import ClusterRecord, PartitionRecord, TopicRecord
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.controller.topic_defaults import TopicDefaults
    from streambus_broker.controller.truncations import Truncations
    from streambus_broker.controller.users import Users


class Changes(NamedTuple):
    """A command's changes to the metadata, and its answer.

    Attributes:
        topics: Topics in their new form.
        deleted: Names of deleted topics.
        cluster: The cluster record in its new form; None where it is unchanged.
        brokers: Brokers in their new form.
        removed: Ids of removed brokers.
        next_producer_id: The first id not yet handed out; None where unchanged.
        settings: The settings of the cluster; None where unchanged.
        topic_defaults: The defaults of topic settings; None where unchanged.
        grants: The grants of all users and roles; None where unchanged.
        acls: All ACLs; None where unchanged. They always come with a new ``grants`` object, whose
            identity invalidates cached authorizations.
        quotas: All quotas; None where unchanged.
        revoked: For each owner, the time before which its certificates are revoked; None where
            unchanged.
        audited: The newest known entry of each broker's audit log; None where unchanged.
        stamps: The newest stamp of each broker's data directory; None where unchanged.
        users: Everybody with a password; None where unchanged.
        join_tokens: The tokens with which new brokers may join; None where unchanged.
        schemas: The change of the schemas; None if there is none.
        restored: The whole new state after a restore. The other attributes say which parts changed.
        backup: The backup of the cluster, or nothing where it has none; None where unchanged.
        backup_writers: The writer ids of each backup's place; None where unchanged.
        links: The links to other clusters, by name; None where unchanged.
        truncations: The possible losses of all partitions; None where unchanged.
        answer: The result for the proposer; any value that msgpack can encode.
        warnings: Sentences that an operator must see.
    """

    topics: tuple[TopicRecord, ...] = ()
    deleted: tuple[str, ...] = ()
    cluster: ClusterRecord | None = None
    brokers: tuple[BrokerRecord, ...] = ()
    removed: tuple[int, ...] = ()
    next_producer_id: int | None = None
    settings: dict[str, int | str] | None = None
    topic_defaults: TopicDefaults | None = None
    grants: dict[str, tuple[Grant, ...]] | None = None
    acls: Acls | None = None
    quotas: dict[str, Mapping[str, int]] | None = None
    revoked: dict[str, int] | None = None
    audited: dict[int, tuple[int, str]] | None = None
    stamps: dict[int, int] | None = None
    users: Users | None = None
    join_tokens: dict[str, JoinToken] | None = None
    schemas: ChangeSchemas | None = None
    backup: tuple[BackupRecord, ...] | None = None
    backup_writers: dict[str, tuple[bytes, ...]] | None = None
    links: dict[str, LinkRecord] | None = None
    truncations: Truncations | None = None
    restored: ClusterState | None = None
    answer: Any = None
    warnings: tuple[str, ...] = ()


def with_partitions(topic: TopicRecord, changed: dict[int, PartitionRecord]) -> TopicRecord:
    """The topic with some of its partitions changed."""
    partitions = list(topic.partitions)
    for number, record in changed.items():
        partitions[number] = record
    return replace(topic, partitions=tuple(partitions))
