"""Which of Kafka's APIs are served, and in which versions.

The listener offers the versions that clients need, not all that the codec knows. Clients take the
highest version on offer, and each version brings requirements (topic ids, transactions of KIP-890).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.config.features import Feature
from streambus_broker.kafka.admin.abort_transaction import WriteTxnMarkers
from streambus_broker.kafka.admin.acl_requests import CreateAcls, DeleteAcls, DescribeAcls
from streambus_broker.kafka.admin.client_quotas import AlterQuotas, DescribeQuotas
from streambus_broker.kafka.admin.configs import (
    AlterConfigsTranslation,
    DescribeConfigsTranslation,
    IncrementalAlterConfigsTranslation,
    ListConfigResources,
)
from streambus_broker.kafka.admin.delete_records import DeleteRecords
from streambus_broker.kafka.admin.inspection import (
    AlterReplicaLogDirs,
    DescribeLogDirs,
    DescribeTopicPartitions,
)
from streambus_broker.kafka.admin.quorum import DescribeQuorum
from streambus_broker.kafka.admin.replicas import (
    AlterReassignments,
    ElectLeaders,
    ListReassignments,
)
from streambus_broker.kafka.admin.scram_users import AlterScramUsers, DescribeScramUsers
from streambus_broker.kafka.admin.topics import (
    CreatePartitionsTranslation,
    CreateTopicsTranslation,
    DeleteTopicsTranslation,
)
from streambus_broker.kafka.admin.transaction_admin import (
    DescribeProducers,
    DescribeTransactions,
    ListTransactions,
)
from streambus_broker.kafka.authorization import (
    ItemFields,
    config_resource,
    group_of,
    requested_offsets,
    topic_by_name,
    topic_by_name_or_id,
    topic_of,
)
from streambus_broker.kafka.fetch import FetchTranslation
from streambus_broker.kafka.group.admin import (
    DeleteGroups,
    DeleteOffsets,
    DescribeGroups,
    ListGroups,
)
from streambus_broker.kafka.group.classic_requests import (
    Heartbeat,
    JoinGroup,
    LeaveGroup,
    SyncGroup,
)
from streambus_broker.kafka.group.consumer_requests import ConsumerHeartbeat, DescribeConsumerGroups
from streambus_broker.kafka.group.offsets import FindCoordinator, OffsetCommit, OffsetFetch
from streambus_broker.kafka.metadata import DescribeClusterTranslation, MetadataTranslation
from streambus_broker.kafka.offsets import ListOffsetsTranslation, OffsetForLeaderEpochTranslation
from streambus_broker.kafka.sasl import SASL_AUTHENTICATE, SASL_HANDSHAKE, SaslAuthenticate
from streambus_broker.kafka.share.delivery import ShareAcknowledge, ShareFetch
from streambus_broker.kafka.share.membership import ShareGroupDescribe, ShareGroupHeartbeat
from streambus_broker.kafka.share.offsets import (
    AlterShareGroupOffsets,
    DeleteShareGroupOffsets,
    DescribeShareGroupOffsets,
)
from streambus_broker.kafka.topic_ids import TopicIds
from streambus_broker.kafka.transactions import (
    AddOffsetsToTxn,
    AddPartitionsToTxn,
    EndTxn,
    InitProducerId,
    TxnOffsetCommit,
)
from streambus_protocol import NamedTuple
from streambus_protocol.kafka import APIS, KafkaErrorCode
from streambus_protocol.kafka.messages.api_versions import (
    ApiVersion,
    ApiVersionsResponse,
    FinalizedFeatureKey,
    SupportedFeatureKey,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from streambus_broker.kafka.translation import Translation

API_VERSIONS = 18
_API_VERSIONS_MAX = 4


class ApiSpec(NamedTuple):
    """A Kafka API that this broker supports, with its version range and handler.

    Permissions and auditing come from the row of the translation's native API (`requests.table`).

    Attributes:
        key: The API key.
        name: Its name in metrics.
        version_min: The first version that is served.
        version_max: The last version that is served.
        translation: Translates the request into a native request; None for `ProduceCall`.
        offered_min: The first version advertised in ApiVersions, if it is not ``version_min``.
        is_costly: Whether request entries (such as topics and partitions) are slow to process. If
            so, the limit on entries is halved, which still allows naming every partition and its
            topic.
        items: The fields that list separately authorized items.
        distinct: Lists the entries with large responses, which a request may not repeat often.
        topic_ids: Where the request has topic ids to resolve before it is translated.
        strict_quota_from: The first version whose clients retry when the mutation quota refuses
            their ``items`` (KIP-599).
    """

    key: int
    name: str
    version_min: int
    version_max: int
    translation: type[Translation] | None
    offered_min: int | None = None
    is_costly: bool = False
    items: tuple[ItemFields, ...] = ()
    distinct: Callable[[Any], Sequence[Hashable]] | None = None
    topic_ids: TopicIds | None = None
    strict_quota_from: int | None = None


_TOPICS = (ItemFields("topics", "topics", topic_of),)
_GROUPS = (ItemFields("groups", "groups", group_of),)

SUPPORTED_APIS: dict[int, ApiSpec] = {
    row.key: row
    for row in (
        # Old versions of librdkafka compress only if version 0 is on offer (KAFKA-18659).
        ApiSpec(0, "kafka_produce", 3, 13, None, is_costly=True, offered_min=0),
        # librdkafka 2.6.0 sends version 12 to a broker that offers less (librdkafka#4870).
        ApiSpec(
            1, "kafka_fetch", 4, 18, FetchTranslation,
            is_costly=True,
            items=(ItemFields("topics", "responses", topic_of),),
            topic_ids=TopicIds(13, "topic"),
        ),
        ApiSpec(
            2, "kafka_list_offsets", 1, 11, ListOffsetsTranslation,
            is_costly=True,
            items=_TOPICS,
        ),
        ApiSpec(
            3, "kafka_metadata", 0, 13, MetadataTranslation,
            is_costly=True,
            items=(ItemFields("topics", "topics", topic_by_name_or_id),),
        ),
        ApiSpec(
            8, "kafka_offset_commit", 2, 10, OffsetCommit,
            is_costly=True,
            topic_ids=TopicIds(10, "name"),
        ),
        ApiSpec(
            9, "kafka_offset_fetch", 1, 10, OffsetFetch,
            is_costly=True,
            items=_GROUPS,
            distinct=requested_offsets,
            topic_ids=TopicIds(10, "name", per_group=True),
        ),
        ApiSpec(10, "kafka_find_coordinator", 0, 6, FindCoordinator),
        ApiSpec(11, "kafka_join_group", 0, 9, JoinGroup),
        ApiSpec(12, "kafka_heartbeat", 0, 4, Heartbeat),
        ApiSpec(13, "kafka_leave_group", 0, 5, LeaveGroup),
        ApiSpec(14, "kafka_sync_group", 0, 5, SyncGroup),
        ApiSpec(
            15, "kafka_describe_groups", 0, 6, DescribeGroups,
            items=_GROUPS,
            distinct=lambda request: request.groups,
        ),
        ApiSpec(16, "kafka_list_groups", 0, 5, ListGroups),
        ApiSpec(
            19, "kafka_create_topics", 2, 7, CreateTopicsTranslation,
            items=_TOPICS,
            strict_quota_from=6,
        ),
        ApiSpec(
            20, "kafka_delete_topics", 1, 6, DeleteTopicsTranslation,
            items=(
                ItemFields("topics", "responses", topic_by_name_or_id),
                ItemFields("topic_names", "responses", topic_by_name),
            ),
            strict_quota_from=5,
        ),
        ApiSpec(21, "kafka_delete_records", 0, 2, DeleteRecords, is_costly=True, items=_TOPICS),
        ApiSpec(22, "kafka_init_producer_id", 0, 5, InitProducerId),
        ApiSpec(24, "kafka_add_partitions_to_txn", 0, 3, AddPartitionsToTxn),
        ApiSpec(25, "kafka_add_offsets_to_txn", 0, 4, AddOffsetsToTxn),
        ApiSpec(26, "kafka_end_txn", 0, 5, EndTxn),
        ApiSpec(27, "kafka_write_txn_markers", 1, 1, WriteTxnMarkers, is_costly=True),
        ApiSpec(28, "kafka_txn_offset_commit", 0, 5, TxnOffsetCommit),
        ApiSpec(
            61, "kafka_describe_producers", 0, 0, DescribeProducers,
            is_costly=True,
            items=_TOPICS,
        ),
        ApiSpec(65, "kafka_describe_transactions", 0, 0, DescribeTransactions),
        ApiSpec(66, "kafka_list_transactions", 0, 2, ListTransactions),
        ApiSpec(SASL_AUTHENTICATE, "kafka_sasl_authenticate", 0, 2, SaslAuthenticate),
        ApiSpec(
            23, "kafka_offset_for_leader_epoch", 2, 4, OffsetForLeaderEpochTranslation,
            is_costly=True,
            items=_TOPICS,
        ),
        ApiSpec(
            32, "kafka_describe_configs", 1, 4, DescribeConfigsTranslation,
            items=(ItemFields("resources", "results", config_resource),),
            distinct=lambda request: [
                (each.resource_type, each.resource_name) for each in request.resources
            ],
        ),
        ApiSpec(
            42, "kafka_delete_groups", 0, 3, DeleteGroups,
            items=(ItemFields("groups_names", "results", group_of),),
        ),
        ApiSpec(
            33, "kafka_alter_configs", 0, 2, AlterConfigsTranslation,
            items=(ItemFields("resources", "responses", config_resource),),
        ),
        ApiSpec(47, "kafka_offset_delete", 0, 0, DeleteOffsets),
        ApiSpec(
            37, "kafka_create_partitions", 0, 3, CreatePartitionsTranslation,
            items=(ItemFields("topics", "results", topic_of),),
            strict_quota_from=3,
        ),
        ApiSpec(
            44, "kafka_incremental_alter_configs", 0, 1, IncrementalAlterConfigsTranslation,
            items=(ItemFields("resources", "responses", config_resource),),
        ),
        ApiSpec(29, "kafka_describe_acls", 1, 3, DescribeAcls),
        ApiSpec(30, "kafka_create_acls", 1, 3, CreateAcls),
        ApiSpec(31, "kafka_delete_acls", 1, 3, DeleteAcls),
        ApiSpec(34, "kafka_alter_replica_log_dirs", 1, 2, AlterReplicaLogDirs, is_costly=True),
        ApiSpec(55, "kafka_describe_quorum", 0, 2, DescribeQuorum),
        ApiSpec(35, "kafka_describe_log_dirs", 1, 5, DescribeLogDirs),
        ApiSpec(43, "kafka_elect_leaders", 0, 2, ElectLeaders),
        ApiSpec(45, "kafka_alter_partition_reassignments", 0, 1, AlterReassignments),
        ApiSpec(46, "kafka_list_partition_reassignments", 0, 0, ListReassignments),
        ApiSpec(68, "kafka_consumer_group_heartbeat", 0, 1, ConsumerHeartbeat),
        ApiSpec(
            69, "kafka_consumer_group_describe", 0, 1, DescribeConsumerGroups,
            items=(ItemFields("group_ids", "groups", group_of),),
            distinct=lambda request: request.group_ids,
        ),
        ApiSpec(74, "kafka_list_config_resources", 0, 1, ListConfigResources),
        ApiSpec(
            75, "kafka_describe_topic_partitions", 0, 0, DescribeTopicPartitions,
            is_costly=True,
            items=_TOPICS,
        ),
        ApiSpec(48, "kafka_describe_client_quotas", 0, 1, DescribeQuotas),
        ApiSpec(49, "kafka_alter_client_quotas", 0, 1, AlterQuotas),
        ApiSpec(50, "kafka_describe_user_scram_credentials", 0, 0, DescribeScramUsers),
        ApiSpec(51, "kafka_alter_user_scram_credentials", 0, 0, AlterScramUsers),
        ApiSpec(60, "kafka_describe_cluster", 0, 2, DescribeClusterTranslation),
        ApiSpec(76, "kafka_share_group_heartbeat", 1, 1, ShareGroupHeartbeat),
        ApiSpec(
            77, "kafka_share_group_describe", 1, 1, ShareGroupDescribe,
            items=(ItemFields("group_ids", "groups", group_of),),
            distinct=lambda request: request.group_ids,
        ),
        ApiSpec(78, "kafka_share_fetch", 1, 2, ShareFetch, is_costly=True),
        ApiSpec(79, "kafka_share_acknowledge", 1, 2, ShareAcknowledge, is_costly=True),
        ApiSpec(
            90, "kafka_describe_share_group_offsets", 0, 1, DescribeShareGroupOffsets,
            is_costly=True,
            items=_GROUPS,
            distinct=lambda request: [each.group_id for each in request.groups],
        ),
        ApiSpec(
            91, "kafka_alter_share_group_offsets", 0, 0, AlterShareGroupOffsets,
            is_costly=True,
        ),
        ApiSpec(92, "kafka_delete_share_group_offsets", 0, 0, DeleteShareGroupOffsets),
    )
}  # fmt: skip

_ADVERTISED = (
    *(
        ApiVersion(
            row.key,
            row.version_min if row.offered_min is None else row.offered_min,
            row.version_max,
        )
        for row in SUPPORTED_APIS.values()
    ),
    ApiVersion(API_VERSIONS, 0, _API_VERSIONS_MAX),
    ApiVersion(SASL_HANDSHAKE, 0, 1),
)
_FEATURES = {
    "transaction.version": 2,
    "group.version": 1,
    "metadata.version": 25,
    "share.version": 2,
}
"""The advertised feature levels.

Clients enable transactions v2 based on ``transaction.version``, not on API versions (KIP-890).
Tools derive the Kafka release from ``metadata.version``; 25 is 4.0, which has the first two levels.
Level 2 of ``share.version`` includes dead letters (KIP-1191).
"""
_VERSIONS = ApiVersionsResponse(
    api_keys=_ADVERTISED,
    supported_features=tuple(SupportedFeatureKey(name, n, n) for name, n in _FEATURES.items()),
    finalized_features_epoch=2,
    finalized_features=tuple(FinalizedFeatureKey(name, n, n) for name, n in _FEATURES.items()),
)
_WITHOUT_QUEUES = _VERSIONS._replace(
    finalized_features_epoch=1,
    finalized_features=tuple(f for f in _VERSIONS.finalized_features if f.name != "share.version"),
)


def api_versions_response(
    version: int, level: int = Feature.QUEUES.level
) -> tuple[ApiVersionsResponse, int]:
    """Return the supported versions, and the version in which to encode them.

    A client that uses an unknown version gets the list in version 0 (KIP-511). Below the cluster
    ``level`` of queues, their feature is supported but not finalized.
    """
    if 0 <= version <= _API_VERSIONS_MAX:
        return _VERSIONS if level >= Feature.QUEUES.level else _WITHOUT_QUEUES, version
    code = KafkaErrorCode.UNSUPPORTED_VERSION
    return ApiVersionsResponse(code, (ApiVersion(API_VERSIONS, 0, _API_VERSIONS_MAX),)), 0


def describe_unsupported(key: int, version: int) -> str:
    """Explain to an operator why a request is not served."""
    name = APIS[key].name if key in APIS else f"API {key}"
    spec = SUPPORTED_APIS.get(key)
    if spec is None:
        return f"Kafka's {name} is not served"
    remedy = "; upgrade the client" * (version < spec.version_min)
    served = f"{spec.version_min} to {spec.version_max}"
    return f"Kafka's {name} is served in versions {served}, not {version}{remedy}"
