"""The state of one partition of the coordination log: its replay and its compaction.

The log is compacted by appending its live entries again, the oldest first. Once the copies are
committed, everything before the oldest live entry can be deleted. Replicas see only ordinary
appends and an advancing log start offset.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from itertools import islice
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import (
    NO_MEMBER,
    QUEUE_KINDS,
    SHARE_TYPES,
    ClaimValue,
    ClassicValue,
    Entry,
    GroupValue,
    Key,
    Kind,
    MemberValue,
    PageValue,
    QueueValue,
    Value,
    decode_entry,
    page_key,
    page_of,
)
from streambus_broker.coordinators.txn.state import TRANSACTION_KINDS, Transactions

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from streambus_broker.coordinators.entries import Value

REFRESH_BYTES_MIN = 16 * 1024 * 1024
"""A log smaller than this is not compacted."""
REFRESH_RATIO = 4
"""A log is compacted when it is this many times the size of its live entries."""
_REWRITTEN_BYTES_MAX = 4 * 1024 * 1024
_SIZE_LIMIT = 1 << 32
"""An upper bound on the size of a record."""


class Group:
    """One group's state, built from its entries; changed by `apply` alone.

    Attributes:
        name: The group's name.
        value: The group-level state, excluding members and offsets.
        members: Its members, by id.
        claims: The owner and committed offset of each partition, by partition id.
        owned: The sorted partition ids of each owner, by member id.
        by_epoch: The partition id for each ownership epoch.
        classic: The latest generation, if the members are Kafka clients that assign partitions
            themselves.
        queues: If the group is a queue, its state in each partition, by partition id.
        pages: The pages of that state, by partition id, kind of entry and page number.
        moves: Incremented by every change except an offset commit.
        last_offset: The log offset of the group's latest entry.
    """

    __slots__ = (
        "by_epoch",
        "claims",
        "classic",
        "last_offset",
        "members",
        "moves",
        "name",
        "owned",
        "pages",
        "queues",
        "value",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.value: GroupValue | None = None
        self.members: dict[str, MemberValue] = {}
        self.claims: dict[int, ClaimValue] = {}
        self.owned: dict[str, list[int]] = {}
        self.by_epoch: dict[int, int] = {}
        self.classic: ClassicValue | None = None
        self.queues: dict[int, QueueValue] = {}
        self.pages: dict[int, dict[str, dict[int, bytes]]] = {}
        self.moves = 0
        self.last_offset = -1

    @property
    def is_gone(self) -> bool:
        """Whether all of the group's entries are deleted."""
        return not any(
            (self.value, self.members, self.claims, self.classic, self.queues, self.pages)
        )

    @property
    def is_queue(self) -> bool:
        """Whether the group is a share group."""
        return self.value is not None and self.value.group_type in SHARE_TYPES

    def is_assigned(self, partition_id: int) -> bool:
        """Whether any current member owns the partition."""
        claim = self.claims.get(partition_id)
        return claim is not None and claim.owner in self.members

    def claim_of(self, member_id: str, epoch: int) -> tuple[int, ClaimValue] | None:
        """Look up the partition that was assigned to a member with this ownership epoch.

        Returns the partition's id and its ownership record, or None if the member does not own it.
        """
        partition_id = self.by_epoch.get(epoch)
        if partition_id is None or member_id not in self.members:
            return None
        claim = self.claims[partition_id]
        return (partition_id, claim) if claim.owner == member_id else None

    def apply(self, key: Key, value: Value | None) -> None:
        """Apply an entry to the state."""
        part = key.part
        if key.kind in QUEUE_KINDS:
            self._apply_queue(key, value)
            return
        if isinstance(part, int):
            self._apply_claim(part, value if isinstance(value, ClaimValue) else None)
            return
        self.moves += 1
        if key.kind == Kind.GROUP:
            self.value = value if isinstance(value, GroupValue) else None
        elif key.kind == Kind.CLASSIC:
            self.classic = value if isinstance(value, ClassicValue) else None
        elif isinstance(value, MemberValue):
            self.members[part] = value
        else:
            self.members.pop(part, None)

    def _apply_queue(self, key: Key, value: Value | None) -> None:
        if isinstance(value, QueueValue):
            self.queues[int(key.part)] = value
        elif key.kind == Kind.QUEUE:
            self.queues.pop(int(key.part), None)
            self.pages.pop(int(key.part), None)
        else:
            partition_id, number = page_of(key)
            if isinstance(value, PageValue):
                self.pages.setdefault(partition_id, {}).setdefault(key.kind, {})[number] = (
                    value.data
                )
            else:
                self.pages.get(partition_id, {}).get(key.kind, {}).pop(number, None)

    def _apply_claim(self, partition_id: int, claim: ClaimValue | None) -> None:
        before = self.claims.pop(partition_id, None)
        if before and claim and before.epoch == claim.epoch and before.owner == claim.owner:
            self.claims[partition_id] = claim  # a commit
            return
        self.moves += 1
        if before is not None:
            self.by_epoch.pop(before.epoch, None)
            if before.owner != NO_MEMBER:
                owned = self.owned[before.owner]
                del owned[bisect_left(owned, partition_id)]
                if not owned:
                    del self.owned[before.owner]
        if claim is not None:
            self.claims[partition_id] = claim
            self.by_epoch[claim.epoch] = partition_id
            if claim.owner != NO_MEMBER:
                insort(self.owned.setdefault(claim.owner, []), partition_id)


class Shard:
    """All groups and transactions of one partition of the coordination log.

    Attributes:
        groups: The groups, by name.
        transactions: The transactions that this partition coordinates.
        next_offset: The offset after the last replayed record.
        live_bytes: The size of the records that are not superseded.
    """

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.transactions = Transactions()
        self.next_offset = 0
        self.live_bytes = 0
        # Each live entry's record, oldest first, as offset * _SIZE_LIMIT + size to save memory.
        self._written: dict[Key, int] = {}

    def replay(self, offset: int, key: bytes | None, value: bytes | None) -> None:
        """Replay the record at an offset of the log.

        Raises:
            ValueError: The record is not an entry.
        """
        entry = decode_entry(key or b"", value)
        self.next_offset = offset + 1
        if entry is not None:
            self.apply(offset, entry, len(key or b"") + len(value or b""))

    def apply(self, offset: int, entry: Entry, size_bytes: int) -> None:
        """Apply an entry whose record is at this offset and has this size."""
        self.apply_all(offset, ((entry, size_bytes),))

    def apply_all(self, offset: int, entries: Iterable[tuple[Entry, int]]) -> None:
        """Apply entries, each with its record's size, that are consecutive from ``offset``."""
        written, groups = self._written, self.groups
        for entry, size_bytes in entries:
            key, value = entry.key, entry.value
            self.live_bytes -= written.pop(key, 0) % _SIZE_LIMIT
            if value is not None:
                written[key] = offset * _SIZE_LIMIT + size_bytes
                self.live_bytes += size_bytes
            if key.kind in TRANSACTION_KINDS:
                self.transactions.apply(entry)
            else:
                group = groups.get(key.group)
                if group is None:
                    group = groups[key.group] = Group(key.group)
                if value is None and key.kind == Kind.QUEUE:
                    self._forget_pages(group, int(key.part))
                group.apply(key, value)
                group.last_offset = offset
                if value is None and group.is_gone:
                    del groups[key.group]
            offset += 1
        self.next_offset = offset

    def _forget_pages(self, group: Group, partition_id: int) -> None:
        for kind, pages in group.pages.get(partition_id, {}).items():
            for number in pages:
                key = page_key(kind, group.name, partition_id, number)
                self.live_bytes -= self._written.pop(key) % _SIZE_LIMIT

    @property
    def entry_count(self) -> int:
        """The number of live entries."""
        return len(self._written)

    @property
    def first_live_offset(self) -> int:
        """The oldest offset still needed; all earlier entries were rewritten or deleted."""
        oldest = next(iter(self._written.values()), None)
        return self.next_offset if oldest is None else oldest // _SIZE_LIMIT

    def needs_compaction(self, log_bytes: int) -> bool:
        """Whether the log is much larger than its live entries."""
        return log_bytes > max(REFRESH_BYTES_MIN, REFRESH_RATIO * self.live_bytes)

    def oldest_entries(self, count: int) -> Sequence[Entry]:
        """Up to ``count`` oldest live entries, to be rewritten; they fit into one batch."""
        entries: list[Entry] = []
        size_bytes = 0
        for key, written in islice(self._written.items(), count):
            size_bytes += written % _SIZE_LIMIT
            if entries and size_bytes > _REWRITTEN_BYTES_MAX:
                break
            entries.append(Entry(key, self._value(key)))
        return entries

    def entries(self) -> list[Entry]:
        """All live entries, the oldest first."""
        return [Entry(key, self._value(key)) for key in self._written]

    def offset_of(self, key: Key) -> int:
        """The offset of a key's live entry."""
        return self._written[key] // _SIZE_LIMIT

    def _value(self, key: Key) -> Value | None:
        if key.kind in TRANSACTION_KINDS:
            return self.transactions.value_of(key)
        group = self.groups[key.group]
        if key.kind == Kind.CLASSIC:
            return group.classic
        if key.kind == Kind.QUEUE:
            return group.queues[int(key.part)]
        if key.kind in QUEUE_KINDS:
            partition_id, number = page_of(key)
            return PageValue(group.pages[partition_id][key.kind][number])
        if isinstance(key.part, int):
            return group.claims[key.part]
        return group.members[key.part] if key.kind == Kind.MEMBER else group.value
