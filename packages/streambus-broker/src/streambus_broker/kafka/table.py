"""Which of Kafka's APIs are served, and in which versions.

The listener offers the versions that clients need, not all that the codec knows. Clients take the
highest version on offer, and each version brings requirements (topic ids, transactions of KIP-890).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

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
    from streambus_broker.kafka.translation import Translation

API_VERSIONS = 18
_API_VERSIONS_MAX = 4


class ApiSpec(NamedTuple):
    """A Kafka API that this broker supports, with its version range and handler.

    Attributes:
        key: The API key.
        name: Its name in metrics.
        version_min: The first version that is served.
        version_max: The last version that is served.
        translation: Translates the request into a native request; None for `ProduceCall`.
        offered_min: The first version advertised in ApiVersions.
        is_costly: Whether request entries (such as topics and partitions) are slow to process. If
            so, the limit on entries is halved, which still allows naming every partition and its
            topic.
    """

    key: int
    name: str
    version_min: int
    version_max: int
    translation: type[Translation] | None
    offered_min: int
    is_costly: bool


def _row(
    key: int,
    name: str,
    version_min: int,
    version_max: int,
    translation: type[Translation] | None,
    offered_min: int | None = None,
    *,
    is_costly: bool = False,
) -> ApiSpec:
    first = version_min if offered_min is None else offered_min
    return ApiSpec(key, name, version_min, version_max, translation, first, is_costly)


SUPPORTED_APIS: dict[int, ApiSpec] = {
    row.key: row
    for row in (
        # Old versions of librdkafka compress only if version 0 is on offer (KAFKA-18659).
        _row(0, "kafka_produce", 3, 13, None, 0, is_costly=True),
        # librdkafka 2.6.0 sends version 12 to a broker that offers less (librdkafka#4870).
        _row(1, "kafka_fetch", 4, 18, FetchTranslation, is_costly=True),
        _row(2, "kafka_list_offsets", 1, 11, ListOffsetsTranslation, is_costly=True),
        _row(3, "kafka_metadata", 0, 13, MetadataTranslation, is_costly=True),
        _row(8, "kafka_offset_commit", 2, 10, OffsetCommit, is_costly=True),
        _row(9, "kafka_offset_fetch", 1, 10, OffsetFetch, is_costly=True),
        _row(10, "kafka_find_coordinator", 0, 6, FindCoordinator),
        _row(11, "kafka_join_group", 0, 9, JoinGroup),
        _row(12, "kafka_heartbeat", 0, 4, Heartbeat),
        _row(13, "kafka_leave_group", 0, 5, LeaveGroup),
        _row(14, "kafka_sync_group", 0, 5, SyncGroup),
        _row(15, "kafka_describe_groups", 0, 6, DescribeGroups),
        _row(16, "kafka_list_groups", 0, 5, ListGroups),
        _row(19, "kafka_create_topics", 2, 7, CreateTopicsTranslation),
        _row(20, "kafka_delete_topics", 1, 6, DeleteTopicsTranslation),
        _row(21, "kafka_delete_records", 0, 2, DeleteRecords, is_costly=True),
        _row(22, "kafka_init_producer_id", 0, 5, InitProducerId),
        _row(24, "kafka_add_partitions_to_txn", 0, 3, AddPartitionsToTxn),
        _row(25, "kafka_add_offsets_to_txn", 0, 4, AddOffsetsToTxn),
        _row(26, "kafka_end_txn", 0, 5, EndTxn),
        _row(27, "kafka_write_txn_markers", 1, 1, WriteTxnMarkers, is_costly=True),
        _row(28, "kafka_txn_offset_commit", 0, 5, TxnOffsetCommit),
        _row(61, "kafka_describe_producers", 0, 0, DescribeProducers, is_costly=True),
        _row(65, "kafka_describe_transactions", 0, 0, DescribeTransactions),
        _row(66, "kafka_list_transactions", 0, 2, ListTransactions),
        _row(SASL_AUTHENTICATE, "kafka_sasl_authenticate", 0, 2, SaslAuthenticate),
        _row(
            23,
            "kafka_offset_for_leader_epoch",
            2,
            4,
            OffsetForLeaderEpochTranslation,
            is_costly=True,
        ),
        _row(32, "kafka_describe_configs", 1, 4, DescribeConfigsTranslation),
        _row(42, "kafka_delete_groups", 0, 3, DeleteGroups),
        _row(33, "kafka_alter_configs", 0, 2, AlterConfigsTranslation),
        _row(47, "kafka_offset_delete", 0, 0, DeleteOffsets),
        _row(37, "kafka_create_partitions", 0, 3, CreatePartitionsTranslation),
        _row(44, "kafka_incremental_alter_configs", 0, 1, IncrementalAlterConfigsTranslation),
        _row(29, "kafka_describe_acls", 1, 3, DescribeAcls),
        _row(30, "kafka_create_acls", 1, 3, CreateAcls),
        _row(31, "kafka_delete_acls", 1, 3, DeleteAcls),
        _row(34, "kafka_alter_replica_log_dirs", 1, 2, AlterReplicaLogDirs, is_costly=True),
        _row(55, "kafka_describe_quorum", 0, 2, DescribeQuorum),
        _row(35, "kafka_describe_log_dirs", 1, 5, DescribeLogDirs),
        _row(43, "kafka_elect_leaders", 0, 2, ElectLeaders),
        _row(45, "kafka_alter_partition_reassignments", 0, 1, AlterReassignments),
        _row(46, "kafka_list_partition_reassignments", 0, 0, ListReassignments),
        _row(68, "kafka_consumer_group_heartbeat", 0, 1, ConsumerHeartbeat),
        _row(69, "kafka_consumer_group_describe", 0, 1, DescribeConsumerGroups),
        _row(74, "kafka_list_config_resources", 0, 1, ListConfigResources),
        _row(75, "kafka_describe_topic_partitions", 0, 0, DescribeTopicPartitions, is_costly=True),
        _row(48, "kafka_describe_client_quotas", 0, 1, DescribeQuotas),
        _row(49, "kafka_alter_client_quotas", 0, 1, AlterQuotas),
        _row(50, "kafka_describe_user_scram_credentials", 0, 0, DescribeScramUsers),
        _row(51, "kafka_alter_user_scram_credentials", 0, 0, AlterScramUsers),
        _row(60, "kafka_describe_cluster", 0, 2, DescribeClusterTranslation),
        _row(76, "kafka_share_group_heartbeat", 1, 1, ShareGroupHeartbeat),
        _row(77, "kafka_share_group_describe", 1, 1, ShareGroupDescribe),
        _row(78, "kafka_share_fetch", 1, 2, ShareFetch, is_costly=True),
        _row(79, "kafka_share_acknowledge", 1, 2, ShareAcknowledge, is_costly=True),
        _row(
            90,
            "kafka_describe_share_group_offsets",
            0,
            1,
            DescribeShareGroupOffsets,
            is_costly=True,
        ),
        _row(91, "kafka_alter_share_group_offsets", 0, 0, AlterShareGroupOffsets, is_costly=True),
        _row(92, "kafka_delete_share_group_offsets", 0, 0, DeleteShareGroupOffsets),
    )
}

_ADVERTISED = (
    *(ApiVersion(row.key, row.offered_min, row.version_max) for row in SUPPORTED_APIS.values()),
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
