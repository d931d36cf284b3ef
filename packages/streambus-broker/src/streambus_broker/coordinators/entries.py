"""The entries of the coordination log: `key → value`, where the last value wins.

Entries are self-contained. Replay does not validate them against the state, so it cannot fail on
their order or on gaps. The bytes are described in docs/formats/coordination.md.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Any, TypeAlias

import msgpack

from streambus_protocol import (
    NO_OFFSET,
    QUEUE_KIND,
    SHARE_KIND,
    NamedTuple,
    QueueProgress,
    QueueTotals,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

ENTRY_VERSION = 5
NO_MEMBER = ""
"""The owner of an unassigned partition."""
NOT_EMPTY = -1
"""The value of ``emptied_ms`` while a group has members."""
OFFSETS_ONLY = "simple"
"""The type of a group that has never had a member."""
SERVER_ASSIGNED = "consumer"
"""The type of a group that members of Kafka's consumer protocol (KIP-848) have joined."""
SHARE_TYPES = (QUEUE_KIND, SHARE_KIND)
"""The types of a queue: the kind of request that created it, which selects its defaults."""


class Kind(StrEnum):
    """The kinds of entries; the first field of a key."""

    GROUP = "g"
    MEMBER = "m"
    CLAIM = "c"
    CLASSIC = "k"
    TRANSACTION = "t"
    PRODUCER = "n"
    BINDING = "b"
    PENDING = "p"
    RECOVERY = "r"
    QUEUE = "q"
    PAGE = "u"
    TIMERS = "w"


QUEUE_KINDS = frozenset({Kind.QUEUE, Kind.PAGE, Kind.TIMERS})


class Key(NamedTuple):
    """The key that identifies an entry.

    Depending on the entry's kind, ``part`` is a member id, a partition id, a transaction id, or
    empty. The key of a transaction names no group.
    """

    kind: str
    group: str
    part: str | int


def classic_key(group: str) -> Key:
    """The key of a classic group's latest generation."""
    return Key(Kind.CLASSIC, group, "")


def group_key(name: str) -> Key:
    """Return the key under which a group's `GroupValue` is stored."""
    return Key(Kind.GROUP, name, "")


def queue_key(name: str, partition_id: int) -> Key:
    """The key of a `QueueValue`. Its tombstone also deletes the partition's pages."""
    return Key(Kind.QUEUE, name, partition_id)


def page_key(kind: str, name: str, partition_id: int, number: int) -> Key:
    """The key of a `PageValue`."""
    return Key(kind, name, f"{partition_id}/{number}")


def page_of(key: Key) -> tuple[int, int]:
    """The partition id and the page number in a `page_key`."""
    partition_id, number = str(key.part).split("/")
    return int(partition_id), int(number)


class GroupValue(NamedTuple):
    """The stored state of a consumer group, apart from its members and offsets.

    Attributes:
        kind: The group's protocol type, such as ``consumer``.
        epoch: The highest partition ownership epoch (see `ClaimValue`) issued in this group; it
            never decreases.
        emptied_ms: When the last member left; `NOT_EMPTY` while the group has members.
        new_from: Partitions with this id or higher were created after the group started consuming,
            and are read from the beginning. 0 until the group starts.
        transactional: Whether a transaction has ever committed offsets of the group.
        group_type: `OFFSETS_ONLY`, `SERVER_ASSIGNED`, one of `SHARE_TYPES`, or empty for a classic
            or native consumer group.
        generation: The highest generation that members of Kafka's classic protocol were given.
    """

    kind: str
    epoch: int
    emptied_ms: int
    new_from: int = 0
    transactional: bool = False
    group_type: str = ""
    generation: int = 0


class ClassicState(NamedTuple):
    """The state of a classic member in a group whose coordinator assigns the partitions.

    Attributes:
        generation: The generation of the member's last join.
        session_ms: The session timeout.
        rebalance_ms: How long the member may take to release a revoked partition.
        protocols: The supported assignment protocols with their metadata, in order of preference.
        assignment: The member's assignment in that generation.
    """

    generation: int
    session_ms: int
    rebalance_ms: int
    protocols: tuple[tuple[str, bytes], ...]
    assignment: bytes


class MemberValue(NamedTuple):
    """The stored state of a group member.

    ``host`` is the client's address, and ``classic`` is set for a member of Kafka's classic
    protocol. `GroupHeartbeatRequest` describes the other fields.
    """

    name: str | None
    client_id: str
    host: str
    rack: str | None
    topics: tuple[str, ...]
    classic: ClassicState | None = None


class ClaimValue(NamedTuple):
    """A partition's owner and committed offset within a group.

    Attributes:
        topic: Name of the topic.
        partition: The partition's number.
        owner: Id of the member; `NO_MEMBER` for none. An owner that has left the group counts as
            none.
        epoch: The epoch of this ownership; unique within the group.
        offset: The next offset to read, or one of the negative values of `GroupClaim`.
        leader_epoch: The partition's leader epoch at the commit; -1 for unknown.
        finished: Offset ranges beyond ``offset`` that are already processed, ascending.
        committed_ms: The time of the last commit; -1 if there was none.
        metadata: The text that a Kafka client commits with its offset.
        retention_ms: How long after the commit a Kafka client wants the offset kept; -1 for the
            cluster's retention.
        sequence: The number of the last commit in this epoch; 0 if there was no numbered one.
    """

    topic: str
    partition: int
    owner: str
    epoch: int
    offset: int = NO_OFFSET
    leader_epoch: int = -1
    finished: tuple[tuple[int, int], ...] = ()
    committed_ms: int = -1
    metadata: str = ""
    retention_ms: int = -1
    sequence: int = 0

    def assign_to(self, owner: str, epoch: int) -> ClaimValue:
        """Return a copy for a new ownership, whose commits are numbered from the start."""
        return self._replace(owner=owner, epoch=epoch, sequence=0)

    def clamp_to(self, end: int) -> ClaimValue:
        """Return a copy whose committed offset and processed ranges do not exceed ``end``."""
        finished = tuple((start, min(stop, end)) for start, stop in self.finished if start < end)
        if self.offset > end:  # the record before ``end`` may be of another leader epoch
            return self._replace(offset=end, leader_epoch=-1, finished=finished)
        return self._replace(finished=finished)


class QueueValue(NamedTuple):
    """A queue's state in one partition, apart from its pages.

    `QueueProgress` describes the fields from ``cursor`` to ``expired_ms``, and `QueueStateChange`
    the rest. The token 0 belongs to no leader.
    """

    topic: str
    partition: int
    cursor: int = NO_OFFSET
    start_offset: int = NO_OFFSET
    totals: tuple[int, ...] = (0,) * len(QueueTotals._fields)
    expired_ms: int = -1
    token: int = 0
    sequence: int = 0
    transaction_id: int = -1
    holders: tuple[int, ...] = ()

    @property
    def progress(self) -> QueueProgress:
        """The part that the leader maintains."""
        totals = QueueTotals(*self.totals)
        return QueueProgress(self.cursor, self.start_offset, totals, self.expired_ms)

    @property
    def closed_ms(self) -> int:
        """When a deleted partition's state was reduced to its totals; 0 if it was not.

        Such a state has no cursor and no writer, and ``sequence`` holds the time.
        """
        return self.sequence if self.cursor < 0 and not self.token else 0

    def clamp_to(self, end: int) -> QueueValue:
        """Move the cursor back to a truncated log's end. The next load cuts the pages there."""
        if self.cursor <= end:
            return self
        return self._replace(cursor=end, start_offset=min(self.start_offset, end), token=0)


class PageValue(NamedTuple):
    """The records or the timers of a queue's page, as `queues.pages` encodes them."""

    data: bytes


class ClassicMember(NamedTuple):
    """A member of a classic group, which uses client-side assignment.

    Attributes:
        member_id: The member's id.
        name: The static member's ``group.instance.id``, or None.
        client_id: The name that the client reports.
        host: The client's address.
        session_ms: The session timeout.
        rebalance_ms: How long a rebalance waits for this member.
        protocols: The supported assignment protocols with their metadata, in order of preference.
        assignment: The member's assignment.
    """

    member_id: str
    name: str | None
    client_id: str
    host: str
    session_ms: int
    rebalance_ms: int
    protocols: tuple[tuple[str, bytes], ...]
    assignment: bytes


class ClassicValue(NamedTuple):
    """The latest generation of a classic group.

    Attributes:
        generation: The generation id.
        protocol: The selected assignment protocol.
        leader: The id of the group leader, which computed the assignment.
        members: The members, each with the fields of `ClassicMember`.
    """

    generation: int
    protocol: str
    leader: str
    members: tuple[ClassicMember, ...]


class State(StrEnum):
    """The state of a transaction."""

    OPEN = "open"
    COMMITTED = "committed"
    ABORTED = "aborted"


class Participant(NamedTuple):
    """A partition that takes part in a transaction."""

    partition_id: int
    topic: str
    partition: int


class TransactionValue(NamedTuple):
    """The stored state of a transaction.

    Attributes:
        state: Open, committed or aborted.
        epoch: The producer's epoch; 0 except for Kafka clients.
        began_ms: When its first partition was added.
        ended_ms: When its outcome was decided; -1 while it is open.
        client: The address of its producer.
        partitions: The participating partitions; once the transaction has ended, only those that
            still lack its commit or abort marker.
        reused: Whether the producer's next transaction has the same id, as with Kafka clients.
        reserved: Whether the coordinator opened it in advance, before the producer began it: see
            `txn.reservation`.
        imposed: Whether a timeout or an operator has aborted it, so that its producer may not know.
        owner: The user or client address whose limit this entry counts against; empty in entries of
            version 1.
        age_ms: The running time for which its outcome has been kept: see `txn.outcome_expiry`.
    """

    state: State
    epoch: int
    began_ms: int
    ended_ms: int
    client: str
    partitions: tuple[Participant, ...]
    reused: bool = False
    reserved: bool = False
    imposed: bool = False
    owner: str = ""
    age_ms: int = 0


class ProducerValue(NamedTuple):
    """A producer with a Kafka ``transactional.id``.

    Attributes:
        transaction_id: The id of all its transactions.
        epoch: The only epoch that is not fenced.
        timeout_ms: How long its transactions may be open.
        used_ms: When it was last seen in use.
        previous: The producer's previous id and epoch; None if it has taken the transactional ID
            over from another producer.
        committed: Whether the previous epoch ended with a commit.
        repeats_epoch: Whether a transaction has ended without an epoch bump, as happens with
            clients that predate transactions v2. A delayed batch is then indistinguishable from a
            batch of the next transaction.
        owner: The user or client address whose limit this entry counts against; empty in entries of
            version 1.
    """

    transaction_id: int
    epoch: int
    timeout_ms: int
    used_ms: int
    previous: tuple[int, int] | None = None
    committed: bool = False
    repeats_epoch: bool = False
    owner: str = ""

    def with_next_epoch(self, now_ms: int, *, committed: bool) -> ProducerValue:
        """Return a copy with the next epoch, recording whether the last transaction committed."""
        previous = (self.transaction_id, self.epoch)
        return ProducerValue(
            self.transaction_id, self.epoch + 1, self.timeout_ms, now_ms, previous, committed
        )


class BindingValue(NamedTuple):
    """The group member whose removal aborts a producer's transactions: see `txn.bindings`.

    Attributes:
        group: The member's group.
        member_id: The member's id.
        renewed_ms: When the producer last requested the binding.
        owner: The user or client address whose limit this entry counts against.
    """

    group: str
    member_id: str
    renewed_ms: int
    owner: str

    @property
    def weight(self) -> int:
        """How many entries it counts as; a group's name can have many kilobytes."""
        return 1 + len(self.group) // 256


class OffsetUpdate(NamedTuple):
    """An offset committed by Kafka clients, which assign partitions among themselves."""

    partition_id: int
    topic: str
    partition: int
    offset: int
    leader_epoch: int
    metadata: str


class PendingValue(NamedTuple):
    """A group's offsets that take effect when a Kafka client's transaction commits.

    Attributes:
        offsets: The pending offsets, each stored as the fields of a `OffsetUpdate`.
        epoch: The producer's epoch in this transaction.
        written: For each offset, the end of the coordination log when it was written; this orders
            the writes of different transactions. Empty in entries of earlier releases.
    """

    offsets: tuple[tuple[int, str, int, int, int, str], ...]
    epoch: int = 0
    written: tuple[int, ...] = ()


class RecoveryValue(NamedTuple):
    """The truncations of partitions that a coordinator has handled: see `recovery`.

    Attributes:
        handled: (partition id, leader epoch) of the latest truncation of each partition.
    """

    handled: tuple[tuple[int, int], ...] = ()


Value: TypeAlias = (
    GroupValue | MemberValue | ClaimValue | ClassicValue | TransactionValue | ProducerValue
    | PendingValue | RecoveryValue | QueueValue | PageValue | BindingValue
)  # fmt: skip
_VALUES: dict[str, type[Value]] = {
    Kind.GROUP: GroupValue,
    Kind.MEMBER: MemberValue,
    Kind.CLAIM: ClaimValue,
    Kind.CLASSIC: ClassicValue,
    Kind.TRANSACTION: TransactionValue,
    Kind.PRODUCER: ProducerValue,
    Kind.BINDING: BindingValue,
    Kind.PENDING: PendingValue,
    Kind.RECOVERY: RecoveryValue,
    Kind.QUEUE: QueueValue,
    Kind.PAGE: PageValue,
    Kind.TIMERS: PageValue,
}


class Entry(NamedTuple):
    """One change of the state; a value of None deletes the key."""

    key: Key
    value: Value | None


def encode_entry(entry: Entry) -> tuple[bytes, bytes | None]:
    """The key and the value of the record that stores an entry."""
    [key], [value] = encode_entries((entry,))
    return key, value


def encode_entries(entries: Sequence[Entry]) -> tuple[list[bytes], list[bytes | None]]:
    """The keys and the values of the records that store entries."""
    pack = msgpack.Packer().pack  # creating a packer costs more than packing an entry
    values = [
        None if each.value is None else pack((ENTRY_VERSION, *each.value)) for each in entries
    ]
    return [pack(each.key) for each in entries], values


class EncodedEntries(NamedTuple):
    """Entries that are encoded, but not stored yet.

    Attributes:
        entries: The entries.
        keys: The key of each entry's record.
        values: The value of each entry's record.
        sizes: The size of each entry's record, in bytes.
    """

    entries: Sequence[Entry]
    keys: list[bytes]
    values: list[bytes | None]
    sizes: list[int]


def prepare_entries(entries: Sequence[Entry]) -> EncodedEntries:
    """Encode entries for the log."""
    keys, values = encode_entries(entries)
    sizes = [len(key) + len(value or b"") for key, value in zip(keys, values, strict=True)]
    return EncodedEntries(entries, keys, values, sizes)


def decode_entry(key: bytes, value: bytes | None) -> Entry | None:
    """Read an entry; None for a kind that a later release has added.

    Raises:
        ValueError: The bytes are not a valid entry.
    """
    try:
        kind, group, part = msgpack.unpackb(key)
        value_type = _VALUES.get(kind)
        if value_type is None:
            return None
        entry_key = Key(kind, group, part)
        if value is None:
            return Entry(entry_key, None)
        _, *fields = msgpack.unpackb(value)
        found = value_type(*map(_tuples, fields[: len(value_type._fields)]))
        if isinstance(found, TransactionValue):
            partitions = tuple(Participant(*each) for each in found.partitions)
            found = found._replace(state=State(found.state), partitions=partitions)
        elif isinstance(found, MemberValue) and found.classic is not None:
            found = found._replace(classic=ClassicState(*found.classic))
        return Entry(entry_key, found)
    except (TypeError, ValueError, msgpack.UnpackException) as error:
        raise ValueError(f"not an entry of the coordination log: {key!r}: {error}") from error


def _tuples(value: Any) -> Any:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
