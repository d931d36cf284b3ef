"""Blocking and async producer, consumer and admin clients for StreamBus, and the command line.

Start here: ``Producer``, ``Consumer`` and ``Admin`` block; ``AsyncProducer``, ``AsyncConsumer`` and
``AsyncAdmin`` have the same methods, awaited, on asyncio, uvloop and trio. Both kinds share the
same I/O-free logic. Read ``_producer.core`` and ``_consumer.core`` first, then
``_network.operations`` for routing and retries, and ``_network.connection`` for framing.

Names are loaded when they are first used: a blocking program does not import the async clients, and
``streambus --help`` imports neither kind.
"""

from typing import TYPE_CHECKING, Any

from streambus_client._version import __version__

if TYPE_CHECKING:
    from streambus_client._admin.audit import AuditCheck
    from streambus_client._admin.backup import BackupStatus
    from streambus_client._admin.cluster import (
        ClusterDescription,
        ClusterMember,
        Election,
        PartitionTrouble,
    )
    from streambus_client._admin.groups import (
        GroupInfo,
        GroupListing,
        GroupPartitionInfo,
        MemberInfo,
    )
    from streambus_client._admin.imports import ImportPosition, LogSlice
    from streambus_client._admin.links import LinkCheck, LinkStatus, LinkTopic
    from streambus_client._admin.queue_jobs import JobInfo, JobPage
    from streambus_client._admin.queues import (
        QueueCounts,
        QueueInfo,
        QueuePartitionInfo,
        RedriveResult,
    )
    from streambus_client._admin.reassignments import (
        ClusterSetting,
        CopyProgress,
        ReplicaCopy,
        ReplicaMove,
    )
    from streambus_client._admin.replica_check import ReplicaDifference
    from streambus_client._admin.tiering import TieringStatus
    from streambus_client._admin.transactions import TransactionInfo
    from streambus_client._admin.users import User
    from streambus_client._aio._admin import AsyncAdmin
    from streambus_client._aio._consumer import AsyncConsumer
    from streambus_client._aio._delegated_admin import AsyncDelegatedAdmin
    from streambus_client._aio._futures import AsyncSendFuture, AsyncSendManyFuture
    from streambus_client._aio._importer import AsyncImporter
    from streambus_client._aio._link_client import AsyncLinkClient
    from streambus_client._aio._lookup import AsyncLookup
    from streambus_client._aio._producer import AsyncProducer
    from streambus_client._aio._queue_consumer import AsyncQueueConsumer
    from streambus_client._aio._transactions import AsyncTransaction
    from streambus_client._blocking._admin import Admin
    from streambus_client._blocking._consumer import Consumer
    from streambus_client._blocking._futures import SendFuture, SendManyFuture
    from streambus_client._blocking._importer import Importer
    from streambus_client._blocking._lookup import Lookup
    from streambus_client._blocking._producer import Producer
    from streambus_client._blocking._queue_consumer import QueueConsumer
    from streambus_client._blocking._transactions import Transaction
    from streambus_client._cli._json_records import record_as_json
    from streambus_client._cli._positions import parse_time
    from streambus_client._codecs.avro import Avro
    from streambus_client._codecs.base import Codec
    from streambus_client._codecs.json import Json
    from streambus_client._codecs.topic import Nullable, Topic
    from streambus_client._consumer.partition_health import PartitionHealth
    from streambus_client._descriptions import (
        BrokerHealth,
        BrokerInfo,
        ClientLoad,
        ClusterInfo,
        ComponentStatus,
        PartitionInfo,
        PartitionOffsets,
        TopicDescription,
        TopicListing,
    )
    from streambus_client._frames.api import TopicRows, read_topic, write_topic
    from streambus_client._frames.payloads import DecodedPayload, decode_payloads
    from streambus_client._group.letter_format import (
        DeadLetterOrigin,
        dead_letter_forms,
        dead_letter_origin,
    )
    from streambus_client._group.options import ConsumerHealth
    from streambus_client._group.retries import GiveUp, Postpone, Retry, RetryAfter, current_attempt
    from streambus_client._group.spans import consumer_span
    from streambus_client._health.assessment import assess_cluster
    from streambus_client._health.report import ClusterFacts, ClusterHealth, HealthProblem
    from streambus_client._lookup.jobs import JobStatus
    from streambus_client._producer.partitioners import partition_for_key
    from streambus_client._replay.result import ReplayResult
    from streambus_client._security import Security
    from streambus_client._types import (
        BrokerCircuit,
        ClientHealth,
        Headers,
        Record,
        RecordColumns,
        RecordMetadata,
        RecordRange,
        Timestamp,
        TopicPartition,
    )
    from streambus_client._waits import Waiting
    from streambus_client.errors import ClientError

__all__ = [
    "Admin",
    "AsyncAdmin",
    "AsyncConsumer",
    "AsyncDelegatedAdmin",
    "AsyncImporter",
    "AsyncLinkClient",
    "AsyncLookup",
    "AsyncProducer",
    "AsyncQueueConsumer",
    "AsyncSendFuture",
    "AsyncSendManyFuture",
    "AsyncTransaction",
    "AuditCheck",
    "Avro",
    "BackupStatus",
    "BrokerCircuit",
    "BrokerHealth",
    "BrokerInfo",
    "ClientError",
    "ClientHealth",
    "ClientLoad",
    "ClusterDescription",
    "ClusterFacts",
    "ClusterHealth",
    "ClusterInfo",
    "ClusterMember",
    "ClusterSetting",
    "Codec",
    "ComponentStatus",
    "Consumer",
    "ConsumerHealth",
    "CopyProgress",
    "DeadLetterOrigin",
    "DecodedPayload",
    "Election",
    "GiveUp",
    "GroupInfo",
    "GroupListing",
    "GroupPartitionInfo",
    "Headers",
    "HealthProblem",
    "ImportPosition",
    "Importer",
    "JobInfo",
    "JobPage",
    "JobStatus",
    "Json",
    "LinkCheck",
    "LinkStatus",
    "LinkTopic",
    "LogSlice",
    "Lookup",
    "MemberInfo",
    "Nullable",
    "PartitionHealth",
    "PartitionInfo",
    "PartitionOffsets",
    "PartitionTrouble",
    "Postpone",
    "Producer",
    "QueueConsumer",
    "QueueCounts",
    "QueueInfo",
    "QueuePartitionInfo",
    "Record",
    "RecordColumns",
    "RecordMetadata",
    "RecordRange",
    "RedriveResult",
    "ReplayResult",
    "ReplicaCopy",
    "ReplicaDifference",
    "ReplicaMove",
    "Retry",
    "RetryAfter",
    "Security",
    "SendFuture",
    "SendManyFuture",
    "TieringStatus",
    "Timestamp",
    "Topic",
    "TopicDescription",
    "TopicListing",
    "TopicPartition",
    "TopicRows",
    "Transaction",
    "TransactionInfo",
    "User",
    "Waiting",
    "__version__",
    "assess_cluster",
    "consumer_span",
    "current_attempt",
    "dead_letter_forms",
    "dead_letter_origin",
    "decode_payloads",
    "parse_time",
    "partition_for_key",
    "read_topic",
    "record_as_json",
    "write_topic",
]

_HOMES = {
    "TopicRows": "streambus_client._frames.api",
    "read_topic": "streambus_client._frames.api",
    "write_topic": "streambus_client._frames.api",
    "Avro": "streambus_client._codecs.avro",
    "Codec": "streambus_client._codecs.base",
    "Json": "streambus_client._codecs.json",
    "Nullable": "streambus_client._codecs.topic",
    "Topic": "streambus_client._codecs.topic",
    "DecodedPayload": "streambus_client._frames.payloads",
    "decode_payloads": "streambus_client._frames.payloads",
    "GiveUp": "streambus_client._group.retries",
    "Retry": "streambus_client._group.retries",
    "Postpone": "streambus_client._group.retries",
    "RetryAfter": "streambus_client._group.retries",
    "consumer_span": "streambus_client._group.spans",
    "current_attempt": "streambus_client._group.retries",
    "MemberInfo": "streambus_client._admin.groups",
    "GroupPartitionInfo": "streambus_client._admin.groups",
    "GroupListing": "streambus_client._admin.groups",
    "GroupInfo": "streambus_client._admin.groups",
    "JobStatus": "streambus_client._lookup.jobs",
    "JobInfo": "streambus_client._admin.queue_jobs",
    "JobPage": "streambus_client._admin.queue_jobs",
    "QueueCounts": "streambus_client._admin.queues",
    "QueueInfo": "streambus_client._admin.queues",
    "QueuePartitionInfo": "streambus_client._admin.queues",
    "RedriveResult": "streambus_client._admin.queues",
    "DeadLetterOrigin": "streambus_client._group.letter_format",
    "dead_letter_forms": "streambus_client._group.letter_format",
    "dead_letter_origin": "streambus_client._group.letter_format",
    "ConsumerHealth": "streambus_client._group.options",
    "Admin": "streambus_client._blocking._admin",
    "AsyncAdmin": "streambus_client._aio._admin",
    "AsyncConsumer": "streambus_client._aio._consumer",
    "AsyncImporter": "streambus_client._aio._importer",
    "AsyncProducer": "streambus_client._aio._producer",
    "AsyncQueueConsumer": "streambus_client._aio._queue_consumer",
    "QueueConsumer": "streambus_client._blocking._queue_consumer",
    "AsyncSendFuture": "streambus_client._aio._futures",
    "AsyncTransaction": "streambus_client._aio._transactions",
    "TransactionInfo": "streambus_client._admin.transactions",
    "Transaction": "streambus_client._blocking._transactions",
    "AsyncSendManyFuture": "streambus_client._aio._futures",
    "BrokerCircuit": "streambus_client._types",
    "BackupStatus": "streambus_client._admin.backup",
    "TieringStatus": "streambus_client._admin.tiering",
    "BrokerHealth": "streambus_client._descriptions",
    "BrokerInfo": "streambus_client._descriptions",
    "ClientError": "streambus_client.errors",
    "ClientHealth": "streambus_client._types",
    "ClusterDescription": "streambus_client._admin.cluster",
    "ClusterFacts": "streambus_client._health.report",
    "ClusterHealth": "streambus_client._health.report",
    "HealthProblem": "streambus_client._health.report",
    "assess_cluster": "streambus_client._health.assessment",
    "ClusterInfo": "streambus_client._descriptions",
    "ClusterMember": "streambus_client._admin.cluster",
    "ClusterSetting": "streambus_client._admin.reassignments",
    "AuditCheck": "streambus_client._admin.audit",
    "CopyProgress": "streambus_client._admin.reassignments",
    "ReplayResult": "streambus_client._replay.result",
    "AsyncDelegatedAdmin": "streambus_client._aio._delegated_admin",
    "ReplicaCopy": "streambus_client._admin.reassignments",
    "ReplicaDifference": "streambus_client._admin.replica_check",
    "ReplicaMove": "streambus_client._admin.reassignments",
    "ClientLoad": "streambus_client._descriptions",
    "ComponentStatus": "streambus_client._descriptions",
    "Consumer": "streambus_client._blocking._consumer",
    "Election": "streambus_client._admin.cluster",
    "Headers": "streambus_client._types",
    "AsyncLinkClient": "streambus_client._aio._link_client",
    "LinkCheck": "streambus_client._admin.links",
    "LinkStatus": "streambus_client._admin.links",
    "LinkTopic": "streambus_client._admin.links",
    "record_as_json": "streambus_client._cli._json_records",
    "LogSlice": "streambus_client._admin.imports",
    "Importer": "streambus_client._blocking._importer",
    "Lookup": "streambus_client._blocking._lookup",
    "AsyncLookup": "streambus_client._aio._lookup",
    "ImportPosition": "streambus_client._admin.imports",
    "PartitionHealth": "streambus_client._consumer.partition_health",
    "PartitionInfo": "streambus_client._descriptions",
    "PartitionOffsets": "streambus_client._descriptions",
    "PartitionTrouble": "streambus_client._admin.cluster",
    "Producer": "streambus_client._blocking._producer",
    "Security": "streambus_client._security",
    "User": "streambus_client._admin.users",
    "Record": "streambus_client._types",
    "RecordColumns": "streambus_client._types",
    "RecordMetadata": "streambus_client._types",
    "RecordRange": "streambus_client._types",
    "SendFuture": "streambus_client._blocking._futures",
    "SendManyFuture": "streambus_client._blocking._futures",
    "Timestamp": "streambus_client._types",
    "TopicDescription": "streambus_client._descriptions",
    "TopicListing": "streambus_client._descriptions",
    "TopicPartition": "streambus_client._types",
    "Waiting": "streambus_client._waits",
    "parse_time": "streambus_client._cli._positions",
    "partition_for_key": "streambus_client._producer.partitioners",
}


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    value = getattr(import_module(home), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return __all__
