"""Every API in one table: its handler, its allowed callers, and the permission that it needs."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.settings import LEVEL
from streambus_broker.liveness.log_comparison import report_log_ends
from streambus_broker.partitions.marker_counts import count_markers
from streambus_broker.requests.audit import AuditApi
from streambus_broker.requests.audit_diff import change_describer
from streambus_broker.requests.authorizer import (
    ACLS,
    ANY_WRITABLE_TOPIC,
    AUDIT,
    BACKUP_REPOSITORY,
    CLUSTER,
    GRANTS,
    LINK_SOURCES,
    Callers,
    Operation,
    Resource,
)
from streambus_broker.requests.backup import BackupApi
from streambus_broker.requests.certificates import CertificatesApi
from streambus_broker.requests.dead_letter_access import DeadLetterAccess
from streambus_broker.requests.enrollment import EnrollmentApi
from streambus_broker.requests.fetch import FetchApi, encode_fetched
from streambus_broker.requests.grants import GrantsApi
from streambus_broker.requests.groups import GroupsApi
from streambus_broker.requests.imports import ImportsApi
from streambus_broker.requests.metadata import MetadataApi
from streambus_broker.requests.offsets import OffsetsApi
from streambus_broker.requests.operations import OperationsApi
from streambus_broker.requests.pipeline import ApiHandler
from streambus_broker.requests.produce import ProduceApi, encode_produced
from streambus_broker.requests.producer_ids import ProducersApi
from streambus_broker.requests.quotas import QuotasApi
from streambus_broker.requests.schemas import SchemasApi
from streambus_broker.requests.settings import alter_settings
from streambus_broker.requests.topics import TopicsApi
from streambus_broker.requests.transactions import TransactionsApi
from streambus_broker.requests.users import UsersApi
from streambus_broker.requests.visibility import FILTERS, settings_owner
from streambus_protocol import NO_OFFSET, AlterAclsRequest, AlterGrantsRequest, ApiKey, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from streambus_broker.backup.coordinator import BackupCoordinator
    from streambus_broker.coordinators.add_partitions import AddPartitionsManager
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.liveness.control import ControllerService
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.requests.links import LinksApi
    from streambus_broker.requests.logins import Authenticator
    from streambus_broker.requests.queues import QueuesApi
    from streambus_broker.schemas.registry import Registry
    from streambus_broker.status.reporter import StatusReporter

_non_urgent = partial(ApiHandler, is_urgent=False)
"""Builds the row of an API whose requests are infrequent and tolerate a short delay."""


class Handlers(NamedTuple):
    """The produce and fetch handlers, which expose counters to other components.

    Attributes:
        produce: Serves PRODUCE.
        fetch: Serves FETCH.
    """

    produce: ProduceApi
    fetch: FetchApi


def make_handlers(node: Node) -> Handlers:
    """Create the produce and fetch handlers."""
    return Handlers(ProduceApi(node), FetchApi(node))


def build_api_table(
    handlers: Handlers,
    node: Node,
    quorum: MetadataQuorum,
    control: ControllerService,
    coordinators: CoordinatorService,
    add_partitions: AddPartitionsManager,
    logins: Authenticator,
    schemas: Registry,
    backup_coordinator: BackupCoordinator,
    status: StatusReporter,
) -> Iterable[ApiHandler]:
    """Build the API table: one `ApiHandler` with the handler and access rules of each API.

    Args:
        handlers: The produce and fetch handlers.
        node: This broker.
        quorum: The metadata quorum.
        control: The broker's role as controller.
        coordinators: This broker's coordinators.
        add_partitions: Adds partitions to transactions.
        logins: Authenticates clients.
        schemas: The schema registry.
        backup_coordinator: The broker's role in backups.
        status: Reports this broker's health.
    """
    produce, fetch = handlers
    topics = TopicsApi(node, quorum)
    metadata = MetadataApi(node, quorum, topics)
    health, report = _as_handler(lambda _: status.health()), _as_handler(status.report)
    offsets = OffsetsApi(node)
    markers = _as_handler(partial(count_markers, node))
    operations = OperationsApi(node, quorum)
    certificates = CertificatesApi(node, quorum)
    groups = GroupsApi(node, coordinators)
    settings = partial(alter_settings, node, DeadLetterAccess(node, quorum, groups))
    transactions = TransactionsApi(node, coordinators, add_partitions)
    users = UsersApi(node, quorum, logins)
    enrollment = EnrollmentApi(node, quorum, logins)
    backup, uploader = BackupApi(node, quorum, backup_coordinator), backup_coordinator.uploader
    anybody, client, broker = Callers.ANYBODY, Callers.CLIENT, Callers.BROKER
    describe, read, write = Operation.DESCRIBE, Operation.READ, Operation.WRITE
    manage, operate = Operation.MANAGE, Operation.OPERATE
    key = ApiKey
    grants, quotas = GrantsApi(node.state, quorum), QuotasApi(node.state, quorum)
    rows = (
        ApiHandler(key.HANDSHAKE, metadata.handshake, anybody, describe, _no_resources),
        ApiHandler(key.HEALTH, health, anybody, describe, _no_resources),
        ApiHandler(key.BROKER_STATUS, report, client, describe, _cluster),
        ApiHandler(key.METADATA, metadata.metadata, client, describe, _topic_names),
        ApiHandler(
            key.PRODUCE,
            produce.handle,
            client,
            write,
            _partitions,
            encode_produced,
            produce.fast_path,
        ),
        ApiHandler(
            key.FETCH, fetch.handle, client, read, _partitions, encode_fetched, fetch.fast_path
        ),
        ApiHandler(key.LIST_OFFSETS, offsets.list_offsets, client, describe, _partitions),
        ApiHandler(
            key.OFFSET_FOR_LEADER_EPOCH,
            offsets.offsets_for_leader_epoch,
            client,
            describe,
            _partitions,
        ),
        ApiHandler(key.COUNT_MARKERS, markers, client, describe, _partitions),
        ApiHandler(key.INIT_PRODUCER_ID, ProducersApi(node, quorum).init, client, write, _writable),
        ApiHandler(key.CREATE_TOPICS, topics.create, client, manage, _topics),
        ApiHandler(key.ALTER_TOPICS, topics.alter, client, manage, _topics),
        ApiHandler(key.DELETE_TOPICS, topics.delete, client, manage, _topic_names),
        ApiHandler(key.DESCRIBE_TOPICS, topics.describe, client, describe, _topic_names),
        _non_urgent(
            key.GROUP_HEARTBEAT,
            groups.heartbeat,
            client,
            read,
            _subscription,
            fast_path=groups.fast_path,
        ),
        ApiHandler(key.COMMIT_OFFSETS, groups.commit, client, read, _group),
        ApiHandler(key.DESCRIBE_GROUPS, groups.describe, client, describe, _groups),
        ApiHandler(key.ALTER_GROUP, groups.alter, client, manage, _group),
        ApiHandler(key.END_TRANSACTION, transactions.end, client, read, _read_group),
        ApiHandler(key.DESCRIBE_TRANSACTIONS, transactions.describe, client, describe, _cluster),
        ApiHandler(key.ABORT_TRANSACTION, transactions.abort, client, operate, _cluster),
        ApiHandler(key.DESCRIBE_CLUSTER, operations.describe, client, describe, _cluster),
        ApiHandler(key.ALTER_MEMBER, operations.alter_member, client, operate, _cluster),
        ApiHandler(key.REPLACE_BROKER, operations.replace, client, operate, _cluster),
        ApiHandler(key.REASSIGN, operations.reassign, client, operate, _cluster),
        ApiHandler(
            key.SET_REPLICATION_FACTOR, operations.set_replication_factor, client, operate, _cluster
        ),
        ApiHandler(key.ELECT_LEADERS, operations.elect, client, operate, _cluster),
        ApiHandler(key.REBALANCE, operations.rebalance, client, operate, _cluster),
        ApiHandler(key.ALTER_SETTINGS, settings, client, manage, _scope),
        ApiHandler(key.ALTER_CLUSTER, operations.settings, client, operate, _cluster),
        ApiHandler(key.ALTER_GRANTS, grants.alter, client, manage, _access),
        ApiHandler(key.ALTER_QUOTA, quotas.alter, client, operate, _cluster),
        ApiHandler(key.ALTER_ACLS, grants.alter_acls, client, manage, _access),
        ApiHandler(key.ALTER_CLIENT_QUOTAS, quotas.alter_client_quotas, client, operate, _cluster),
        ApiHandler(key.RENEW_CERTIFICATE, certificates.renew, client, describe, _no_resources),
        ApiHandler(key.REVOKE_CERTIFICATES, certificates.revoke, client, manage, _grants),
        ApiHandler(key.READ_AUDIT, AuditApi(node).read, client, Operation.AUDIT, _audit),
        ApiHandler(key.IMPORT, ImportsApi(node).handle, client, operate, _cluster),
        ApiHandler(key.BACKUP, backup.backup, client, operate, _backup_action),
        ApiHandler(key.RESTORE, backup.restore, client, manage, _grants),
        ApiHandler(key.AUTHENTICATE, users.authenticate, anybody, describe, _no_resources),
        ApiHandler(key.NEW_TOKEN, enrollment.new_token, client, manage, _grants),
        ApiHandler(key.ENROL, enrollment.enrol, anybody, describe, _no_resources),
        ApiHandler(key.ALTER_USER, users.alter, client, manage, _user),
        ApiHandler(key.SCHEMAS, SchemasApi(schemas).handle, client, describe, _no_resources),
        ApiHandler(key.DESCRIBE_REPLICAS, operations.replicas, client, describe, _cluster),
        ApiHandler(key.REPLICA_DIGEST, operations.digest, client, describe, _cluster),
        *_cluster_rows(node, quorum, control),
        ApiHandler(key.ENLIST, transactions.add_to_transaction, broker, operate, _broker),
        ApiHandler(key.WRITE_MARKERS, transactions.markers, broker, operate, _broker),
        ApiHandler(key.CHECK_TRANSACTIONS, transactions.check, broker, operate, _broker),
        ApiHandler(
            key.BACKUP_ENDS, _as_handler(uploader.report_end_offsets), broker, operate, _broker
        ),
        ApiHandler(key.BACKUP_PAUSE, _as_handler(uploader.pause), broker, operate, _broker),
        ApiHandler(key.BACKUP_SAVE, _as_handler(uploader.save), broker, operate, _broker),
        ApiHandler(key.BACKUP_CHECK, _as_handler(uploader.check), broker, operate, _broker),
    )
    return _complete(rows, node)


def _complete(rows: Iterable[ApiHandler], node: Node) -> Iterable[ApiHandler]:
    """Add each API's audit description, finer permissions and response filter."""
    return tuple(
        row._replace(
            changes=change_describer(row.api, node.state),
            narrow=_ACL_OPERATIONS.get(row.api),
            also_needs=_FURTHER_PERMISSIONS.get(row.api),
            shown=FILTERS.get(row.api),
        )
        for row in rows
    )


def _cluster_rows(
    node: Node, quorum: MetadataQuorum, control: ControllerService
) -> Iterable[ApiHandler]:
    """Return the table rows of the inter-broker APIs that replicate records and metadata."""
    broker, operate, key = Callers.BROKER, Operation.OPERATE, ApiKey
    ends = _as_handler(partial(report_log_ends, node, quorum))
    return (
        ApiHandler(key.REPLICA_FETCH, node.fetch_sessions.fetch, broker, operate, _broker),
        ApiHandler(key.REPLICA_PROGRESS, node.fetch_sessions.progress, broker, operate, _cluster),
        ApiHandler(key.REPLICA_ENDS, ends, broker, operate, _broker),
        ApiHandler(key.KEEPALIVE, control.handle_keepalive, broker, operate, _broker),
        ApiHandler(key.RAFT_MESSAGES, quorum.handle_raft_messages, broker, operate, _sender),
    )


def link_rows(links: LinksApi, node: Node) -> Iterable[ApiHandler]:
    """Return the table rows of the cluster link APIs.

    A source cluster lists only the resources that the caller may read.
    """
    client, broker, key = Callers.CLIENT, Callers.BROKER, ApiKey
    describe, read, operate = Operation.DESCRIBE, Operation.READ, Operation.OPERATE
    rows = (
        ApiHandler(key.ALTER_LINK, links.handle, client, operate, _link_action),
        ApiHandler(key.DESCRIBE_LINKS, links.describe, client, describe, _cluster),
        ApiHandler(key.LINK_TOPICS, links.handle, client, describe, _no_resources),
        ApiHandler(key.LINK_GROUPS, links.handle, client, describe, _no_resources),
        ApiHandler(key.LINK_FETCH, links.handle, client, read, _partitions),
        ApiHandler(key.LINK_CHECKPOINT, links.handle, client, operate, _cluster),
        ApiHandler(key.LINK_PAUSE, links.handle, broker, operate, _broker),
        ApiHandler(key.LINK_PROGRESS, links.handle, broker, operate, _broker),
        ApiHandler(key.LINK_OFFSETS, links.handle, broker, operate, _broker),
    )
    return _complete(rows, node)


def queue_rows(queues: QueuesApi, node: Node) -> Iterable[ApiHandler]:
    """Return the table rows of the queue APIs."""
    client, broker, key = Callers.CLIENT, Callers.BROKER, ApiKey
    read, manage, operate = Operation.READ, Operation.MANAGE, Operation.OPERATE
    rows = (
        ApiHandler(key.QUEUE_FETCH, queues.fetch, client, read, _queue),
        ApiHandler(key.QUEUE_ACKNOWLEDGE, queues.acknowledge, client, read, _queue),
        ApiHandler(key.CREATE_QUEUE, queues.create, client, manage, _group),
        _non_urgent(key.DESCRIBE_QUEUE, queues.describe, client, Operation.DESCRIBE, _queue),
        ApiHandler(key.REDRIVE_QUEUE, queues.redrive, client, manage, _group),
        ApiHandler(key.READ_QUEUE_STATE, queues.read_state, broker, operate, _broker),
        ApiHandler(key.WRITE_QUEUE_STATE, queues.write_state, broker, operate, _broker),
        ApiHandler(key.WRITE_DEAD_LETTERS, queues.write_letters, broker, operate, _broker),
    )
    return _complete(rows, node)


def _as_handler(handle: Callable[[Any], Any]) -> Callable[[Any, Any], Any]:
    """Adapt a function that takes only the request to the handler signature."""
    return lambda _call, request: handle(request)


def _alter_topics_operation(request: Any) -> Operation:
    """Return the operation to authorize; ACLs distinguish new partitions from new settings."""
    if all(each.partitions == -1 for each in request.topics):
        return Operation.ALTER_CONFIGS
    return Operation.ALTER


def _alter_group_operation(request: Any) -> Operation:
    """Return the operation to authorize; ACLs distinguish setting offsets from deleting them."""
    deletes = {each.offset == NO_OFFSET for each in request.offsets}
    if request.delete or deletes == {True}:
        return Operation.DELETE
    return Operation.MANAGE if True in deletes else Operation.RESET


def _access_operation(request: Any) -> Operation:
    """Return the operation to authorize; a native request without changes is a listing."""
    is_native = isinstance(request, AlterGrantsRequest | AlterAclsRequest)
    is_listing = is_native and not (request.add or request.remove)
    return Operation.DESCRIBE if is_listing else Operation.MANAGE


def _configs_operation(changes: object) -> Operation:
    return Operation.ALTER_CONFIGS if changes else Operation.DESCRIBE_CONFIGS


def _on_topics(operation: Operation, names: Iterable[str]) -> list[tuple[Operation, Resource]]:
    return [(operation, Resource("topic", name)) for name in dict.fromkeys(names)]


_ACL_OPERATIONS: dict[ApiKey, Callable[[Any], Operation]] = {
    ApiKey.CREATE_TOPICS: lambda _: Operation.CREATE,
    ApiKey.DELETE_TOPICS: lambda _: Operation.DELETE,
    ApiKey.ALTER_TOPICS: _alter_topics_operation,
    ApiKey.DESCRIBE_TOPICS: lambda _: Operation.INSPECT,
    ApiKey.ALTER_GROUP: _alter_group_operation,
    ApiKey.ALTER_GRANTS: _access_operation,
    ApiKey.ALTER_USER: lambda request: (
        Operation.DESCRIBE if request.action == "list" else Operation.MANAGE
    ),
    ApiKey.ALTER_ACLS: _access_operation,
    ApiKey.ALTER_CLIENT_QUOTAS: lambda request: _configs_operation(request.changes),
    ApiKey.ALTER_QUOTA: lambda _: Operation.ALTER_CONFIGS,
    ApiKey.ALTER_SETTINGS: lambda request: _configs_operation(request.changes),
    ApiKey.ALTER_CLUSTER: lambda request: (
        Operation.ALTER if LEVEL in request.settings else Operation.ALTER_CONFIGS
    ),
}
"""For each API with finer-grained ACLs, the function that selects the operation to authorize."""

_FURTHER_PERMISSIONS: dict[ApiKey, Callable[[Any], Iterable[tuple[Operation, Resource]]]] = {
    ApiKey.ALTER_TOPICS: lambda request: _on_topics(
        Operation.ALTER_CONFIGS, (each.name for each in request.topics if each.config)
    ),
    ApiKey.ALTER_GROUP: lambda request: _on_topics(
        Operation.RESET, (each.topic for each in request.offsets)
    ),
    ApiKey.REDRIVE_QUEUE: lambda request: _on_topics(
        Operation.RESET, (each.topic for each in request.partitions)
    ),
    ApiKey.ALTER_QUOTA: lambda request: [(_configs_operation(request.limits), CLUSTER)],
    ApiKey.ALTER_CLUSTER: lambda request: (
        []
        if set(request.settings) == {LEVEL}
        else [(_configs_operation(request.settings), CLUSTER)]
    ),
}
"""The permissions that a native request needs besides its row's operation."""


# --- what a request names ----------------------------------------------------------------------


def _no_resources(_: Any) -> Iterable[Resource]:
    return ()


def _writable(_: Any) -> Iterable[Resource]:
    """Require write access to at least one topic for allocating a producer id (KIP-679)."""
    return (ANY_WRITABLE_TOPIC,)


def _audit(_: Any) -> Iterable[Resource]:
    return (AUDIT,)


def _grants(_: Any) -> Iterable[Resource]:
    return (GRANTS,)


def _access(request: Any) -> Iterable[Resource]:
    """The resource to authorize: the grants or the ACLs, depending on the request."""
    return (GRANTS,) if isinstance(request, AlterGrantsRequest) else (ACLS,)


def _backup_action(request: Any) -> Iterable[Resource]:
    """Return the resources to authorize for a backup request.

    Only administrators may choose the repository, because its owner can read all the data.
    """
    return (CLUSTER,) if request.action in ("status", "stop") else (BACKUP_REPOSITORY,)


def _link_action(request: Any) -> Iterable[Resource]:
    """Return the resources to authorize for a cluster link request.

    Only administrators may choose the source cluster, because it receives credentials and supplies
    the contents of topics and groups.
    """
    by_operators = request.action in ("promote", "promote_now", "cancel", "delete")
    return (CLUSTER,) if by_operators else (LINK_SOURCES,)


def _user(request: Any) -> Iterable[Resource]:
    """Return the user resource to authorize; its name is ``*`` in a request for all users."""
    return (Resource("user", "*" if request.action == "list" else request.user),)


def _subscription(request: Any) -> Iterator[Resource]:
    """A group, and the topics that its member wants to read."""
    yield Resource("group", request.group)
    for name in request.topics:
        yield Resource("topic", name)


def _cluster(_: Any) -> Iterable[Resource]:
    return (CLUSTER,)


def _scope(request: Any) -> Iterable[Resource]:
    return (settings_owner(request),)


def _broker(request: Any) -> Iterable[Resource]:
    """The broker that an inter-broker request names as its sender."""
    return (Resource("broker", str(request.broker_id)),)


def _sender(request: Any) -> Iterable[Resource]:
    """Return the broker resource that a metadata quorum message names as its sender."""
    return (Resource("broker", str(request.sender)),)


def _topic_names(request: Any) -> Iterator[Resource]:
    """Return the named topics to authorize; empty if the request is for all topics."""
    return (Resource("topic", name) for name in request.topics or ())


def _topics(request: Any) -> Iterator[Resource]:
    """The topics that the request describes."""
    return (Resource("topic", topic.name) for topic in request.topics)


def _partitions(request: Any) -> Iterator[Resource]:
    """The topics of the request's partitions."""
    return (Resource("topic", each.topic) for each in request.partitions)


def _group(request: Any) -> Iterable[Resource]:
    """Return the groups to authorize; a Kafka client's request may name several."""
    names = request.groups if hasattr(request, "groups") else (request.group,)
    return [Resource("group", name) for name in names]


def _queue(request: Any) -> Iterator[Resource]:
    """A queue's group, and the topics that the request names."""
    yield Resource("group", request.group)
    items = request.partitions if hasattr(request, "partitions") else request.acknowledgements
    for topic in dict.fromkeys(each.topic for each in items):
        yield Resource("topic", topic)


def _read_group(request: Any) -> Iterable[Resource]:
    """The group whose offsets a transaction commits, if any.

    The transaction itself is authorized by its coordinator, which knows its topics
    (`requests.transactions`).
    """
    return (Resource("group", request.group),) if request.group else ()


def _groups(request: Any) -> Iterator[Resource]:
    """Return the named groups to authorize; empty if the request is for all groups."""
    return (Resource("group", name) for name in request.groups or ())
