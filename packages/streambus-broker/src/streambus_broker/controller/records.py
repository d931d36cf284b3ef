"""The cluster's metadata: immutable records and their stored form (msgpack arrays).

New fields are appended and have defaults, so that a newer broker can read older records.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Self

import msgpack

from streambus_broker.config.topics import TIER_SETTINGS
from streambus_broker.controller.link_records import PROMOTED, MirrorRecord
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

RECALLED = -2
"""The `RemoteLog.local_epoch` of records that return to the local disks."""


class PartitionRecord(NamedTuple):
    """The metadata of one partition.

    It is a tuple for speed, because a broker failure can change ten thousand records at once.

    Attributes:
        partition_id: Number within the cluster, from 1, never reused.
        replicas: Brokers that hold it, the preferred leader first.
        leader: Broker that leads it; -1 while there is none.
        leader_epoch: Rises with every change of leader, and when a topic is re-created.
        in_sync: Replicas that have everything up to the high watermark.
        partition_epoch: Rises with every change of the record; change requests must carry it.
        adding: Replicas that a reassignment adds; they are among ``replicas``.
        removing: Replicas that leave when the added ones are in sync; they are among ``replicas``
            too.
        unproven: Members of ``in_sync`` that started without a clean stop, and have not caught up
            with a leader since. They may have lost records (`election`).
    """

    partition_id: int
    replicas: tuple[int, ...]
    leader: int
    leader_epoch: int
    in_sync: tuple[int, ...]
    partition_epoch: int = 0
    adding: tuple[int, ...] = ()
    removing: tuple[int, ...] = ()
    unproven: tuple[int, ...] = ()

    @property
    def proven(self) -> tuple[int, ...]:
        """The members of the in-sync set that are known to have every committed record."""
        if not self.unproven:
            return self.in_sync
        return tuple(each for each in self.in_sync if each not in self.unproven)


@dataclass(frozen=True, slots=True)
class TopicRecord:
    """One topic.

    Attributes:
        name: The topic's name.
        topic_id: 16 random bytes: a re-created topic gets a new id.
        partitions: Its partitions, by number.
        overrides: Settings that differ from the broker's defaults, parsed into typed values.
        copy: The cluster link state, if the topic is or was a copy of another cluster's topic;
            otherwise None.
        grows: Whether the topic gets more replicas when the cluster has grown
            (`replication_growth`).
        keeps_formats: Whether compaction keeps Kafka's batches in their format. It never changes,
            because replicas compact at different times and must end with equal bytes.
    """

    name: str
    topic_id: bytes
    partitions: tuple[PartitionRecord, ...]
    overrides: dict[str, int | bool | str] = field(default_factory=dict)
    copy: MirrorRecord | None = None
    grows: bool = False
    keeps_formats: bool = False

    @property
    def replication_factor(self) -> int:
        """The replica count of the first partition, excluding replicas that are being removed."""
        first = self.partitions[0]
        return len(first.replicas) - len(first.removing)

    @property
    def read_only_copy(self) -> MirrorRecord | None:
        """The topic's `copy` record if it is a read-only copy of a linked topic; else None."""
        return None if self.copy is None or self.copy.state == PROMOTED else self.copy

    @property
    def has_local_retention(self) -> bool:
        """Whether old records move to tiered storage, if the cluster has a store."""
        return any(self.overrides.get(key, -1) != -1 for key in TIER_SETTINGS)

    def encode(self) -> bytes:
        """Encode the record."""
        partitions = [each if each.unproven else each[:8] for each in self.partitions]
        copy = None if self.copy is None else self.copy.row()
        row = [self.name, self.topic_id, partitions, self.overrides, copy, self.grows, True]
        length = 7 if self.keeps_formats else 6 if self.grows else 5 if self.copy else 4
        packed: bytes = msgpack.packb(row[:length])
        return packed

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Self:
        """Decode a record.

        Raises:
            ValueError: The data is not a topic record.
        """
        try:
            row = msgpack.unpackb(data, strict_map_key=False)
            name, topic_id, partitions, overrides = row[:4]
            copy = MirrorRecord.from_row(row[4]) if len(row) > 4 and row[4] else None
            flags = map(bool, row[5:7])
            return cls(name, topic_id, tuple(map(_partition, partitions)), overrides, copy, *flags)
        except (TypeError, ValueError, msgpack.UnpackException) as exc:
            raise ValueError(f"not a topic record: {exc}") from exc


class ClusterRecord(NamedTuple):
    """The cluster-wide part of the metadata.

    Attributes:
        cluster_id: A random id that keeps other clusters' brokers out; empty until the cluster is
            formed.
        next_partition_id: The id that the next new partition will have.
        level: Which commands and formats the brokers may use (`cluster_version`).
        epochs_from: The base for leader epochs of new partitions. After a restore it is above all
            epochs of the saved cluster.
        skipped_ids: Ranges (first, last) of partition ids whose topics were lost from the metadata.
            Brokers retain the records stored under these ids, and the ids are never assigned to new
            partitions.
    """

    cluster_id: str = ""
    next_partition_id: int = 1
    level: int = 1
    epochs_from: int = 0
    skipped_ids: tuple[tuple[int, int], ...] = ()

    def has_allocated(self, partition_id: int) -> bool:
        """Whether this metadata has ever had a partition of this id."""
        return partition_id < self.next_partition_id and not self.has_skipped(partition_id)

    def has_skipped(self, partition_id: int) -> bool:
        """Whether this partition id may belong to a topic whose metadata was lost."""
        return any(first <= partition_id <= last for first, last in self.skipped_ids)


class BackupRecord(NamedTuple):
    """The backup of a cluster.

    Attributes:
        url: The backup's folder or bucket.
        keep_ms: How long restore points are retained; -1 for no limit.
        throttle_bytes_per_s: Each broker's upload limit; -1 for no limit.
    """

    url: str
    keep_ms: int
    throttle_bytes_per_s: int = -1


class TierRecord(NamedTuple):
    """The store of tiered storage, and this cluster's claim on it (`tiering.ownership`).

    Attributes:
        url: The folder or bucket.
        is_suspended: Whether uploads and all deletions wait for `streambus tier start`.
        claim: The number of claims that this cluster has begun.
        claim_min: An upload that began before this claim is refused: its objects may be deleted.
        tokens: The random ids of this cluster's latest owner objects.
        locations: For each broker: its id, a digest of its host and data directory, and whether
            that location is confirmed to belong to the original cluster rather than to a copy.
        owner: The cluster's id when it began to use the store; a recovery changes the id.
    """

    url: str
    is_suspended: bool = False
    claim: int = 0
    claim_min: int = 0
    tokens: tuple[bytes, ...] = ()
    locations: tuple[tuple[int, bytes, bool], ...] = ()
    owner: str = ""

    @classmethod
    def from_row(cls, row: list[Any]) -> TierRecord:
        """Decode a record from the values of msgpack."""
        return cls._make([*row[:4], tuple(row[4]), tuple(map(tuple, row[5])), row[6]])


class RemoteLog(NamedTuple):
    """The part of a partition that is in tiered storage; it is never empty.

    The offsets clip the manifest, so either can move without access to the store.

    Attributes:
        manifest: The name of the object that lists the segments.
        start_offset: The first remote offset.
        end_offset: The offset after the last remote batch.
        last_epoch: The leader epoch of that batch.
        size_bytes: The bytes of the batches in the segments; an upper bound after clipping.
        max_timestamp_ms: Their largest timestamp; an upper bound after clipping.
        local_epoch: The leader epoch in which all these records were last seen on the leader's
            disk too; -1 once replicas may delete their copies; `RECALLED` while they download them.
    """

    manifest: str
    start_offset: int
    end_offset: int
    last_epoch: int
    size_bytes: int
    max_timestamp_ms: int
    local_epoch: int = -1

    @property
    def is_recalled(self) -> bool:
        """Whether the records are returning to the local disks."""
        return self.local_epoch == RECALLED


class JoinToken(NamedTuple):
    """A token with which new brokers join the cluster.

    Attributes:
        digest: The hash of its secret.
        ends_ms: When it expires, milliseconds since 1970.
        keys: For each broker id that may use the token, the hash of the key that the broker joined
            with. The hash is empty until the broker has joined.
    """

    digest: bytes
    ends_ms: int
    keys: Mapping[int, bytes]


def _partition(row: list[Any]) -> PartitionRecord:
    values: list[Any] = [tuple(each) if isinstance(each, list) else each for each in row[:9]]
    return PartitionRecord(*values)
