"""The messages of backup and restore.

The controller requests the end offsets from every partition leader, and then instructs the leaders
to back up the new records. Operators send `BackupRequest` and `RestoreRequest`.
"""

from typing import Annotated

from streambus_protocol._messages.admin import EpochStart
from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, Since, UInt16, UInt32


class PartitionEnds(NamedTuple):
    """A partition's start and end offsets, as reported by its leader.

    ``next_offset``: the end of the log, committed or not. ``epochs``: the log's leader epochs,
    ascending; None if unchanged since the response with the request's token. ``forgetting_to``:
    below this offset compaction may have removed tombstones and markers. ``clean_to`` and
    ``forget_to``: the offsets of the committed compaction mark; 0 if it is a batch in the log.
    ``local_start_offset``: earlier records are only in tiered storage; 0 without tiered storage.
    ``lacks_epochs``: whether ``epochs`` omits those that only a failing tiered store has.
    """

    partition_id: Int64
    leader_epoch: Int32
    log_start_offset: Int64
    high_watermark: Int64
    next_offset: Int64
    epochs: tuple[EpochStart, ...] | None
    forgetting_to: Int64 = 0
    clean_to: Annotated[Int64, Since(1)] = 0
    forget_to: Annotated[Int64, Since(1)] = 0
    local_start_offset: Annotated[Int64, Since(2)] = 0
    lacks_epochs: Annotated[bool, Since(2)] = False


class BackupEndsRequest(NamedTuple):
    """Ask a broker for the start and end offsets of the partitions that it leads.

    ``broker_id``: the sender. ``token``: the token of the last response; 0 asks for all partitions.
    ``saves_tails``: whether the sender can back up local records while remote ones are unreadable.
    """

    broker_id: Int32
    token: Int64
    saves_tails: Annotated[bool, Since(2)] = False


class BackupEndsResponse(NamedTuple):
    """The partitions whose offsets changed since the response that carried the request's token.

    If the broker does not know that token, it lists all partitions that it leads. A partition's
    offsets are -1 while it waits for tiered storage; ``detail`` then names any failure.
    """

    error: UInt16
    detail: str | None
    token: Int64
    ends: tuple[PartitionEnds, ...]


class BackupPauseRequest(NamedTuple):
    """Ask a broker to pause new transaction commits, and to finish those already decided.

    ``broker_id``: the sender. ``duration_ms``: how long the pause lasts; 0 ends the current pause.
    """

    broker_id: Int32
    duration_ms: UInt32


class BackupPauseResponse(NamedTuple):
    """The result of pausing transaction commits for a backup.

    On success, every transaction that committed before the pause has its commit markers replicated
    in all its partitions.
    """

    error: UInt16
    detail: str | None


class BackupSpan(NamedTuple):
    """An offset range of a partition to back up; the leader may save only its first part.

    A negated ``partition_id`` asks for only the local records of the range.
    """

    partition_id: Int64
    start_offset: Int64
    stop_offset: Int64


class BackupSaveRequest(NamedTuple):
    """Ask a leader to save committed batches as one object.

    ``broker_id``: the sender. ``url``: the backup's location. ``bytes_max``: the size limit for the
    saved batches; the first batch is always included.
    """

    broker_id: Int32
    url: str
    spans: tuple[BackupSpan, ...]
    bytes_max: UInt32


class SavedPiece(NamedTuple):
    """The location of one partition's batches within a backup object.

    The batches start at byte ``position``, and are ``length`` bytes long.

    ``last_epoch``: the leader epoch of the offset before ``next_offset``.
    """

    partition_id: Int64
    base_offset: Int64
    next_offset: Int64
    position: Int64
    length: Int64
    last_epoch: Int32


class SavedObject(NamedTuple):
    """An object of a backup. ``digest``: XXH3-128 of its bytes after the header."""

    name: str
    size_bytes: Int64
    digest: bytes
    pieces: tuple[SavedPiece, ...]


class BackupSaveResponse(NamedTuple):
    """The saved objects; none if there was nothing to save."""

    error: UInt16
    detail: str | None
    objects: tuple[SavedObject, ...]


class BackupCheckRequest(NamedTuple):
    """Ask a leader to read batches back from the backup, and compare them with its logs."""

    broker_id: Int32
    url: str
    saved: SavedObject


class BackupCheckResponse(NamedTuple):
    """The result of a backup check; ``compared_bytes`` is the size of the batches that match."""

    error: UInt16
    detail: str | None
    compared_bytes: Int64


class BackupRequest(NamedTuple):
    """Start or stop the cluster's backup, or query its status.

    ``action`` is ``start``, ``stop`` or ``status``. The other fields apply only to ``start``. A
    ``keep_ms`` of -1 keeps all restore points. ``throttle_bytes_per_s`` limits each broker; -1
    means no limit.
    """

    action: str
    url: str
    keep_ms: Int64
    throttle_bytes_per_s: Int64


class BackupTopic(NamedTuple):
    """A topic's backup progress. ``behind_records``: committed records not yet backed up."""

    topic: str
    partitions: Int32
    behind_records: Int64


class BackupResponse(NamedTuple):
    """The backup of the cluster. ``url`` is empty if there is none.

    Times are milliseconds since 1970, -1 if there is none. ``first_ms`` and ``last_ms``: the
    oldest and the newest restore point. ``verified_ms``: the newest restore point that the brokers
    have partly read back. ``problem``: why the backup is blocked. ``restored_ms``: the newest
    restore point that passed the controller's restore test. ``exact_ms``: the newest restore point
    without partial transactions; -2 if not reported. ``history_records``: the older records that
    are still to be copied. ``partial_ms``: the newest restore point if it lacks those records;
    ``last_ms`` is then the newest exact one.
    """

    error: UInt16
    detail: str | None
    url: str
    keep_ms: Int64
    first_ms: Int64
    last_ms: Int64
    verified_ms: Int64
    problem: str | None
    topics: tuple[BackupTopic, ...]
    restored_ms: Annotated[Int64, Since(1)] = -1
    exact_ms: Annotated[Int64, Since(2)] = -2
    history_records: Annotated[Int64, Since(3)] = 0
    partial_ms: Annotated[Int64, Since(3)] = -1


class RestoreRequest(NamedTuple):
    """Load a backup's metadata into an empty cluster, or open the restored topics to clients.

    ``action``: ``begin`` loads the metadata; ``end`` opens the topics once all records are
    restored. ``metadata``: the cluster metadata from the backup.
    """

    action: str
    metadata: bytes


class RestoreResponse(NamedTuple):
    """The result of the restore action."""

    error: UInt16
    detail: str | None
