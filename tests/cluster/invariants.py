"""The invariants over all brokers, checked during a run.

Checked every few milliseconds of virtual time, and before a broker is killed:

- A running broker's high watermark never decreases and never exceeds its log end offset.
- A partition has at most one leader per leader epoch.
- Every in-sync replica, according to the newest metadata on any broker, holds all committed
  records, and so does the next leader. A replica that lost data is exempt until it is proven.
- State derived from a log (leader epochs, producers, cached batches) never refers to offsets beyond
  the log end.
- Once any broker sees a live broker as fenced, the fenced broker's lease has expired, even if it is
  paused. A leader with an expired lease neither appends nor serves reads.

Checked at each ``acks=all`` acknowledgement: according to the running brokers, the record is on the
required number of disks.

Checked at selected times, against each disk as a power cut would leave it:

- Records that a broker considers durable, locally or on its followers, are on disk, even after a
  failed sync.
- Committed records are on at least min_insync_replicas disks.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

from streambus_broker.log.keys import (
    TOTALS_BYTES,
    decode_log_start,
    log_start_key,
    partition_of,
    partition_prefix,
)
from streambus_protocol import read_batch_header
from streambus_storage import LSMTree, NotATreeError, Options, StorageError
from streambus_storage.testing import SimulatedScheduler, random_source
from tests.cluster.follower_reads import FollowerReads
from tests.cluster.hosts import checked_replicas
from tests.cluster.invariants_logs import check_compacted_ends, check_followers, check_sessions
from tests.cluster.invariants_metadata import MetadataChecker
from tests.support.clients import TOPIC
from tests.support.history import CheckFailedError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from tests.cluster.hosts import Host, Hosts
    from tests.support.history import History, SentRecord

_PAUSE_S = 0.05
_LOOKS_AFTER_TRUNCATION = 3  # the replacement records are being synced
SENT_WHAT_DOES_NOT_FIT = "the leader sent an invalid batch"
"""As `cluster.fetcher` says it."""
_UNUSED_RNG = random_source(0, "nothing is drawn in this mode")


class InvariantChecker:
    """Observes all brokers, and checks the invariants.

    Attributes:
        epochs: The highest leader epoch seen, by partition.
        suspicious: The number of upcoming checks that also inspect the disks.
        reads: Checks the records served to consumers.
    """

    def __init__(self, hosts: Hosts, history: History) -> None:
        self.epochs: dict[int, int] = {}
        self._hosts = hosts
        self._history = history
        self._leaders: dict[tuple[int, int], tuple[int, int]] = {}
        self._ends: dict[PartitionLog, int] = {}
        self._newest: dict[int, PartitionRecord] = {}
        self._led: dict[PartitionLog, int] = {}  # in which epoch its broker led it; -1 for none
        self.suspicious = 0
        self.reads = FollowerReads(hosts, history)
        self._minimum = hosts.shape.replication_factor // 2 + 1
        self._metadata = MetadataChecker(hosts)
        hosts.opened, hosts.heard, hosts.given = self._opened, self._on_log_event, self._on_served

    async def run(self) -> None:
        """Look again and again.

        Raises:
            CheckFailedError: There it was.
        """
        while True:
            await asyncio.sleep(_PAUSE_S)
            for host in self._hosts.all:
                self.check(host)
            self._check_in_sync_sets()
            if self.suspicious:
                self.suspicious -= 1
                self.check_disks()

    def check(self, host: Host) -> None:
        """Look at one broker."""
        if self._metadata.problem is not None:
            raise CheckFailedError(self._metadata.problem)
        node = host.node
        if node is None:
            return
        lowest = host.lowest
        for replica in checked_replicas(node):
            log, leads = replica.stored.log, replica.leading is not None
            watermark, end = log.high_watermark, log.next_offset
            self._record_replica(replica)
            if watermark > end:
                raise CheckFailedError(f"broker {host.node_id} has {watermark} committed in {log}")
            if watermark < lowest.get(log, 0):
                raise CheckFailedError(
                    f"broker {host.node_id} took {replica.partition} back from {lowest[log]} to"
                    f" {watermark}"
                )
            lowest[log] = watermark
            before = self._ends.get(log, end)  # records present at opening are not new
            if end < before:
                self.suspicious = _LOOKS_AFTER_TRUNCATION
            elif end > before and self._led.get(log) == log.leader_epoch:
                self._check_append(host, node, replica)
            self._led[log] = log.leader_epoch if leads else -1
            self._ends[log] = end
            self.reads.check(host, replica)
            if leads:
                self._check_single_leader(host, replica)
                check_followers(self._hosts, host, replica)
            self._check_derived_state(host, replica)
        self._check_lease(host, node)
        check_sessions(host, node)
        check_compacted_ends(host, node)

    def _record_replica(self, replica: Replica) -> None:
        """Record a broker's view of one of its replicas."""
        number, watermark = replica.partition, replica.stored.log.high_watermark
        known = self._newest.get(number)
        if known is None or known.partition_epoch < replica.record.partition_epoch:
            self._newest[number] = replica.record
        if watermark > self._history.watermarks[number]:
            self._history.watermarks[number] = watermark

    def _on_served(self, node: Node, log: PartitionLog) -> None:
        """Record a broker's committed offset at the moment when it serves clients.

        No other broker may know that offset yet. Before the next check, this broker may die or lose
        the partition to a move.
        """
        replica = node.replicas.get(log.partition_id)
        if replica is not None and log.topic == TOPIC:
            self._record_replica(replica)

    def _opened(self, host: Host) -> None:
        self._metadata.attach(host)
        self.reads.attach(host)

    def _on_log_event(self, host: Host, operation: str, event: str) -> None:
        """On a broker's log event, check its latest truncation and any replication error.

        Unless a disk was damaged, records from the leader must match the follower's log.
        """
        node = host.node
        if node is None or self._metadata.problem is not None:
            return
        try:
            if operation == "truncate":
                for replica in checked_replicas(node):
                    self._check_derived_state(host, replica)
            elif event == SENT_WHAT_DOES_NOT_FIT and all(map(_is_disk_intact, self._hosts.all)):
                raise CheckFailedError(f"broker {host.node_id}: {event}")
        except CheckFailedError as error:  # keep it for the next check: a broker would catch it
            self._metadata.problem = str(error)

    def _check_in_sync_sets(self) -> None:
        for number, record in self._newest.items():
            watermark = self._history.watermarks[number]
            for member in record.in_sync:
                host = self._hosts.hosts[member]
                if host.node is None or host.damaged or host.wiped or not host.node.is_caught_up:
                    continue  # until it is registered, sets speak of the life before this one
                if host.lost_data and member in record.unproven:
                    continue
                held = host.node.replicas.get(record.partition_id)
                if held is None or held.stored.durable >= watermark:
                    continue
                raise CheckFailedError(
                    f"broker {member} is in sync for partition {number} with"
                    f" {held.stored.durable} of {watermark} committed records"
                )

    # --- leases --------------------------------------------------------------------------------

    def _check_append(self, host: Host, node: Node, replica: Replica) -> None:
        """A log has grown: not on a leader whose lease was over before and is not renewed."""
        over_since_s = host.lapsed_s
        if over_since_s is not None and node.leads_until_s <= over_since_s:
            raise CheckFailedError(
                f"broker {host.node_id} appended to {replica.stored.log} without a lease"
            )

    def _check_lease(self, host: Host, node: Node) -> None:
        if host.read_without_lease:
            raise CheckFailedError(f"broker {host.node_id} let clients read without a lease")
        if node.is_lease_expired():
            host.lapsed_s = node.leads_until_s
            return
        host.lapsed_s = None
        mine = node.registration
        if mine is None or node.closing:
            return
        for other in self._hosts.all:
            knows = None if other.node is None else other.node.state.brokers.get(host.node_id)
            if (
                knows is not None
                and knows.fenced
                and knows.incarnation == node.incarnation
                and knows.epoch >= mine.epoch
            ):
                raise CheckFailedError(
                    f"broker {other.node_id} knows that the registration of broker {host.node_id}"
                    f" is over; its lease lasts {node.leads_until_s - node.steady_s():.3f} s more"
                )

    # --- logs ----------------------------------------------------------------------------------

    @staticmethod
    def _check_derived_state(host: Host, replica: Replica) -> None:
        """State derived from a log must not refer to truncated records."""
        stored = replica.stored
        end = stored.log.next_offset
        starts = stored.epochs.starts
        empty = end == stored.log.local_start_offset  # an empty log's epoch is for future records
        epoch = -1 if empty or not starts else starts[-1]
        batch = stored.producers.last_offset
        in_memory = stored.store.tail.end_offset(replica.partition_id) - 1
        if epoch < end and batch < end and in_memory < end:
            return
        raise CheckFailedError(
            f"broker {host.node_id} knows an epoch at {epoch}, a producer's batch at {batch}, a"
            f" batch in memory at {in_memory}: {stored.log}"
        )

    def acknowledged(self, record: SentRecord) -> None:
        """A record was acknowledged by all: see that enough brokers believe to have it on disk.

        Raises:
            CheckFailedError: They do not.
        """
        holders, unknown, offset = [], 0, record.offset
        for host in self._hosts.all:
            found = None if not _is_disk_intact(host) or host.failing else host.node
            replica = None if found is None else _replica_of(found, record.partition)
            if replica is None:
                unknown += 1
            elif replica.stored.durable > offset:
                holders.append(host.node_id)
            if len(holders) + unknown == self._minimum:
                return
        raise CheckFailedError(f"{record} was acknowledged; only {holders} believe to hold it")

    # --- disks ---------------------------------------------------------------------------------

    def check_disks(self) -> None:
        """Check that the records that leaders consider durable are on disk.

        Cost: some milliseconds for each broker.

        Raises:
            CheckFailedError: A disk lacks such a record.
        """
        ends: dict[int, dict[int, int]] = {}
        for host in self._hosts.all:
            if _is_disk_intact(host):
                try:
                    ends[host.node_id] = _durable_ends(host, self._newest.values())
                except StorageError:
                    if not host.failing:  # a sync that fails may leave anything behind
                        raise
        for host in self._hosts.all:
            node = host.node
            if node is None:
                continue
            for replica in checked_replicas(node):
                own = replica.stored.durable
                _check_synced_offset(host.node_id, host.node_id, replica, own, ends)
                if replica.leading is not None and self._is_latest_leader(replica):
                    self._check_leader(host, replica, ends)

    def _is_latest_leader(self, replica: Replica) -> bool:
        """Whether no leader of a later epoch has been observed."""
        return replica.stored.log.leader_epoch >= self.epochs.get(replica.partition, 0)

    def _check_leader(self, host: Host, replica: Replica, ends: dict[int, dict[int, int]]) -> None:
        leading, partition_id = replica.leading, replica.partition_id
        assert leading is not None
        believed = {host.node_id: leading.durable}
        for follower, progress in leading.followers.items():
            other = self._hosts.hosts[follower].node
            same = None if other is None else other.replicas.get(partition_id)
            if (
                same is not None
                and same.fetches_from == host.node_id
                and (same.record.leader_epoch == replica.record.leader_epoch)
            ):
                believed[follower] = progress.durable
        for node_id, end in believed.items():
            _check_synced_offset(host.node_id, node_id, replica, end, ends)
        watermark = leading.high_watermark
        holders = [n for n, found in ends.items() if found.get(partition_id, 0) >= watermark]
        unknown = len(self._hosts.all) - len(ends)
        if watermark and len(holders) + unknown < self._minimum:
            raise CheckFailedError(
                f"{replica.partition} is committed up to {watermark}; on the disks of {holders}"
            )

    def _check_single_leader(self, host: Host, replica: Replica) -> None:
        number, epoch = replica.partition, replica.stored.log.leader_epoch
        self.epochs[number] = max(self.epochs.get(number, 0), epoch)
        led = (host.node_id, host.starts)
        if self._leaders.setdefault((number, epoch), led) != led:
            raise CheckFailedError(
                f"{led} and {self._leaders[number, epoch]} both lead {number} in epoch {epoch}"
            )


def _replica_of(node: Node, partition: int) -> Replica | None:
    """A broker's replica of a partition, if it has one."""
    for replica in checked_replicas(node):
        if replica.partition == partition:
            return replica
    return None


def _is_disk_intact(host: Host) -> bool:
    """Whether the disk must still hold its synced data."""
    return not (host.damaged or host.wiped or host.lost_data)


def _check_synced_offset(
    who: int, whose: int, replica: Replica, believed: int, ends: dict[int, dict[int, int]]
) -> None:
    """Compare a broker's belief about its own or another's disk with the disk itself."""
    found = ends.get(whose)
    if found is not None and believed > found.get(replica.partition_id, 0):
        raise CheckFailedError(
            f"broker {who} believes that broker {whose} has partition {replica.partition} on disk"
            f" up to {believed}; it has {found.get(replica.partition_id, 0)}"
        )


def _durable_ends(host: Host, records: Iterable[PartitionRecord]) -> dict[int, int]:
    """By partition id, where the logs on a disk would end after a loss of power now."""
    disk = host.disk.power_cut(_UNUSED_RNG, "drop")
    if not disk.exists("/broker/data"):
        return {}
    ends: dict[int, int] = {}
    try:
        tree = LSMTree.open(
            "/broker/data",
            Options(
                file_system=disk, scheduler=SimulatedScheduler(0), key_partitioner=partition_of
            ),
            create=False,
            read_only=True,
        )
    except NotATreeError:
        return {}
    with tree:
        for record in records:  # a log without batches ends at its start
            if (mark := tree.get(log_start_key(record.partition_id))) is not None:
                ends[record.partition_id] = decode_log_start(mark).log_start_offset
        partition_id = 0
        while True:
            with contextlib.closing(tree.scan(partition_prefix(partition_id + 1))) as scan:
                first = next(scan, None)
            if first is None:
                return ends
            partition_id = int.from_bytes(first[0][:8], "big")
            found = tree.last(prefix=partition_prefix(partition_id))
            assert found is not None
            ends[partition_id] = read_batch_header(found[1], TOTALS_BYTES).next_offset
