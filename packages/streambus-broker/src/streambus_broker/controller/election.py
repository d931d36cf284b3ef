"""Leader election and in-sync sets: pure functions over one partition's record.

A replica leads only with proof that it has every committed record (KIP-966: eligible leader
replicas). No acknowledged record is lost while fewer than min_insync_replicas replicas lose data.
``tests/models/election.pml`` checks these rules:

- Every member of the in-sync set was given every committed record. A member is *proven* while its
  process keeps running, and after a clean stop. After any other start it is *unproven*, until it
  has caught up with a leader. A replica that is known to have lost records leaves the set.
- The first live, proven member in the replica list is elected, which favors the preferred leader.
  Where a broker loses all its leaderships, `Succession` spreads them over such members.
- If no proven member is alive, the controller compares the logs of min_insync_replicas members, or
  of all members if the set is smaller. At least one of these logs is complete, so the most
  up-to-date log has every committed record. The controller waits indefinitely for enough members to
  report.
- A member leaves the set only if min_insync_replicas proven members remain. A failed member that
  cannot be removed blocks new commits, because its acknowledgement is still required.
- A broker whose storage refuses writes leads only while no other replica can: consumers can still
  read from it. A broker in maintenance mode or with a slow disk also leads only as a last resort.
- Every change raises the partition epoch; every change of leader raises the leader epoch.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Self

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.records import PartitionRecord

NO_LEADER = -1


class Electable(NamedTuple):
    """The brokers that may lead.

    Attributes:
        able: Brokers that may be made leaders.
        spare: Live brokers that lead only if no ``able`` broker can.
    """

    able: Collection[int]
    spare: Collection[int] = ()

    @property
    def live(self) -> set[int]:
        """The brokers that are neither fenced nor shutting down."""
        return {*self.able, *self.spare}

    @classmethod
    def of(cls, brokers: Iterable[BrokerRecord]) -> Self:
        """Classify brokers by their records."""
        known = list(brokers)
        return cls(
            {each.broker_id for each in known if each.can_lead},
            {each.broker_id for each in known if each.is_fallback_leader},
        )


class LogEnd(NamedTuple):
    """Where a replica's log ends.

    Attributes:
        broker_id: The broker that holds it.
        last_epoch: The leader epoch of its last record; negative if it has no record.
        end_offset: The offset after its last record.
    """

    broker_id: int
    last_epoch: int
    end_offset: int


def choose_leader(
    record: PartitionRecord, electable: Electable, logs: Iterable[LogEnd] = (), min_in_sync: int = 1
) -> int:
    """Choose a leader that has every committed record, preferring ``electable.able`` brokers.

    Args:
        record: The partition.
        electable: The brokers that may lead.
        logs: The log ends that the ISR members have reported since ``record`` last changed.
        min_in_sync: The min_insync_replicas in effect; it matters only with ``logs``.

    Returns:
        The broker id, or NO_LEADER if no live replica is known to have every committed record.
    """
    proven = record.in_sync if len(record.in_sync) == 1 else record.proven
    leader = _first_live(record, proven, electable)
    if leader != NO_LEADER:
        return leader
    members = {each.broker_id: each for each in logs if each.broker_id in record.in_sync}
    if not members or len(members) < min(min_in_sync, len(record.in_sync)):
        return NO_LEADER
    return _first_live(record, most_up_to_date(members.values()), electable)


def _first_live(record: PartitionRecord, candidates: Collection[int], electable: Electable) -> int:
    for brokers in electable:
        for each in record.replicas:
            if each in candidates and each in brokers:
                return each
    return NO_LEADER


def most_up_to_date(logs: Collection[LogEnd]) -> list[int]:
    """The brokers with the most up-to-date log, as in Raft: by last epoch, then by end offset.

    A log that retention has emptied has no epoch, but all offsets before its end were committed.
    """
    committed = max((each.end_offset for each in logs if each.last_epoch < 0), default=0)
    ranks = {
        each.broker_id: (each.last_epoch, each.end_offset)
        for each in logs
        if each.end_offset >= committed
    }
    best = max(ranks.values())
    return [broker_id for broker_id, rank in ranks.items() if rank == best]


def is_complete(own: LogEnd, others: Collection[LogEnd], needed: int) -> bool | None:
    """Whether an ISR member's log would win a comparison of ``needed`` members' logs.

    Returns:
        True if it would. Otherwise False if another log is more up to date, and None if only more
        logs can decide.
    """
    matched = sum(own.broker_id in most_up_to_date((own, each)) for each in others)
    if others and not matched:
        return False
    if 1 + matched >= needed:
        return True
    return False if matched < len(others) else None


def with_leader(record: PartitionRecord, leader: int) -> PartitionRecord:
    """Set the partition's leader in a new epoch, and mark it as having all committed records."""
    return mark_proven(record, (leader,))._replace(
        leader=leader,
        leader_epoch=record.leader_epoch + 1,
        partition_epoch=record.partition_epoch + 1,
    )


def mark_proven(record: PartitionRecord, proven: Collection[int]) -> PartitionRecord:
    """Mark ISR members as known to have every committed record.

    The caller must increment the partition epoch.
    """
    if not record.unproven:
        return record
    return record._replace(unproven=tuple(each for each in record.unproven if each not in proven))


def mark_unproven(record: PartitionRecord, broker_id: int) -> PartitionRecord:
    """Mark an ISR member as possibly missing committed records.

    The partition epoch is incremented, which invalidates pending comparisons of the member's log.
    """
    if broker_id not in record.in_sync or len(record.in_sync) == 1:
        return record
    unproven = tuple(sorted({*record.unproven, broker_id}))
    return record._replace(unproven=unproven, partition_epoch=record.partition_epoch + 1)


def ensure_leader(record: PartitionRecord, electable: Electable) -> PartitionRecord:
    """Elect another leader if the current leader is no longer eligible."""
    leads = record.leader in record.in_sync
    if leads and record.leader in electable.able:
        return record
    leader = choose_leader(record, electable)
    if leader == record.leader == NO_LEADER:
        return record
    if leads and record.leader in electable.spare and leader in electable.spare:
        return record  # there is no better candidate
    return with_leader(record, leader)


class Succession:
    """Spreads the leaderships that one command moves evenly over the replicas that may lead.

    Args:
        electable: The brokers that may lead.
        spreads: False keeps the choices of `choose_leader`, which older metadata logs depend on.
    """

    def __init__(self, electable: Electable, *, spreads: bool) -> None:
        self._electable = electable
        self._spreads = spreads
        self._gained = Counter[int]()

    def ensure_leader(self, record: PartitionRecord) -> PartitionRecord:
        """Elect another leader if the current leader is no longer eligible."""
        led = ensure_leader(record, self._electable)
        return led if led is record else self.elect(record)

    def elect(self, record: PartitionRecord) -> PartitionRecord:
        """Elect the preferred leader, or else the candidate that has gained the fewest so far."""
        leader = choose_leader(record, self._electable)
        if self._spreads and leader != record.replicas[0]:
            equals = (each for each in record.proven if each in self._electable.able)
            leader = min(equals, key=self._gained.__getitem__, default=leader)
        self._gained[leader] += 1
        return with_leader(record, leader)


def remove_followers_from_isr(
    record: PartitionRecord, gone: Collection[int], min_in_sync: int
) -> PartitionRecord:
    """Remove brokers that cannot keep up from the ISR, except the current leader."""
    return shrink_isr(record, [each for each in gone if each != record.leader], min_in_sync)


def shrink_isr(record: PartitionRecord, gone: Collection[int], min_in_sync: int) -> PartitionRecord:
    """Remove brokers from the ISR, as far as min_insync_replicas allows."""
    remaining = [each for each in record.in_sync if each not in gone]
    if len(remaining) == len(record.in_sync):
        return record
    # Prefer to keep the leader: it may be the only replica with the latest records.
    spare = sorted(
        (each for each in record.proven if each in gone),
        key=lambda each: (each != record.leader, record.replicas.index(each)),
    )
    missing = max(0, min_in_sync - sum(each not in record.unproven for each in remaining))
    if record.unproven and missing > len(spare):
        return record
    return with_in_sync(record, (*remaining, *spare[:missing]))


def with_in_sync(record: PartitionRecord, in_sync: Collection[int]) -> PartitionRecord:
    """Set the in-sync set, in the order of the replicas."""
    ordered = tuple([each for each in record.replicas if each in in_sync])
    if ordered == record.in_sync:
        return record
    return record._replace(
        in_sync=ordered,
        unproven=tuple([each for each in record.unproven if each in ordered]),
        partition_epoch=record.partition_epoch + 1,
    )


def min_in_sync_of(record: PartitionRecord, overrides: dict[str, int | bool | str]) -> int:
    """The effective min_insync_replicas: the topic's setting, or a majority of the replicas.

    The result is capped at the number of replicas. During a reassignment, the smaller of the old
    and the new replica count is used. A higher minimum would block writes until a new replica has
    caught up.
    """
    count = len(record.replicas) - max(len(record.adding), len(record.removing))
    configured = overrides.get("min_insync_replicas", -1)
    return count // 2 + 1 if configured == -1 else min(int(configured), count)
