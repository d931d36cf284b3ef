"""Kafka's AlterReplicaLogDirs API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class AlterReplicaLogDirTopic(NamedTuple):
    """One of ``AlterReplicaLogDir.topics``."""

    name: str = ""
    partitions: tuple[Int32, ...] = ()


class AlterReplicaLogDir(NamedTuple):
    """One of ``AlterReplicaLogDirsRequest.dirs``."""

    path: str = ""
    topics: tuple[AlterReplicaLogDirTopic, ...] = ()


class AlterReplicaLogDirsRequest(NamedTuple):
    """A request of the AlterReplicaLogDirs API."""

    dirs: tuple[AlterReplicaLogDir, ...] = ()


class AlterReplicaLogDirPartitionResult(NamedTuple):
    """One of ``AlterReplicaLogDirTopicResult.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0


class AlterReplicaLogDirTopicResult(NamedTuple):
    """One of ``AlterReplicaLogDirsResponse.results``."""

    topic_name: str = ""
    partitions: tuple[AlterReplicaLogDirPartitionResult, ...] = ()


class AlterReplicaLogDirsResponse(NamedTuple):
    """A response of the AlterReplicaLogDirs API."""

    throttle_time_ms: Int32 = 0
    results: tuple[AlterReplicaLogDirTopicResult, ...] = ()
