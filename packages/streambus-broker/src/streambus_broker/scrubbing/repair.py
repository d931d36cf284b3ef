"""Repairs corrupt records in place, by copying them from other replicas in chunks.

Each chunk is one atomic write, which deletes the damaged range and inserts the original batches. So
a reader sees either the corruption or the records, never a gap. Batches keep their offsets, epochs
and bytes. Bookkeeping keys, such as log start offsets, are rewritten from memory. Records that no
other replica has on its disk are copied from the remote log.

A compacted log may differ between replicas until each has compacted it, and corruption prevents
this replica from compacting. An old value must not reappear without its tombstone. So the repair
copies the whole compacted part, from a replica that has finished compacting.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from streambus_broker.errors import RemoteReadError
from streambus_broker.log.keys import (
    DIRECTORY_GENERATION_KEY,
    KEY,
    TOTALS,
    TOTALS_BYTES,
    LogStartState,
    batch_key,
    compaction_key,
    deleted_key,
    encode_log_start,
    epochs_key,
    log_start_key,
    partition_prefix,
    repaired_key,
)
from streambus_broker.log.partition import NO_TIMESTAMP
from streambus_broker.log.remote_reads import when_downloaded
from streambus_broker.network.peers import PeerError
from streambus_broker.partitions.digest import comparable_from, has_committed_mark
from streambus_broker.quorum.identity import storage_id_entry
from streambus_protocol import (
    FetchPartition,
    FetchRequest,
    FetchResponse,
    NamedTuple,
    ReplicaDigestRequest,
    ReplicaDigestResponse,
    check_batch,
    iterate_batches,
    read_batch_header,
)
from streambus_protocol.errors import ProtocolError
from streambus_storage import WriteBatch

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.network.peers import PeerConnection
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_protocol import BatchHeader
    from streambus_storage import Damage

CHUNK_BYTES = 1 << 20
_RESPONSE_TIMEOUT_S = 10.0


class DamagedSpan(NamedTuple):
    """An unreadable range of storage keys in one partition, and the corresponding offsets.

    Attributes:
        first: The lowest base offset in the range.
        end: The exclusive upper bound of the base offsets.
        start_key: Where the unreadable keys begin.
        stop_key: Where they end, exclusive.
    """

    first: int
    end: int
    start_key: bytes
    stop_key: bytes


class NotRepairedError(Exception):
    """Records could not be repaired; the message names the partition and the reason."""


def span_of(damage: Damage, partition_id: int) -> DamagedSpan | None:
    """The part of a damaged range that belongs to one partition's log, if any. Pure."""
    lower, upper = partition_prefix(partition_id), partition_prefix(partition_id + 1)
    start, stop = max(damage.start, lower), min(damage.stop, upper)
    if start >= stop:
        return None
    first = 0 if start == lower else _offset_at(start)
    end = 2**63 - 1 if stop == upper else _offset_at(stop)
    return DamagedSpan(first, end, start, stop)


def _extend_over_compacted(replica: Replica, span: DamagedSpan) -> DamagedSpan:
    """Extend a span to the whole compacted part of the log, if the two overlap."""
    log, partition_id = replica.stored.log, replica.partition_id
    compacted_end = comparable_from(log)
    if max(span.first, log.local_start_offset) >= compacted_end:
        return span
    stop_key = max(span.stop_key, batch_key(partition_id, compacted_end))
    return DamagedSpan(0, max(span.end, compacted_end), partition_prefix(partition_id), stop_key)


def _offset_at(key: bytes) -> int:
    """Convert a storage key to the lowest base offset whose own key does not sort before it.

    ``key`` may be incomplete: a key sorts after its prefixes.
    """
    offset: int = KEY.unpack(key[: KEY.size].ljust(KEY.size, b"\0"))[1]
    return offset + (len(key) > KEY.size)


def peers_of(replica: Replica, node_id: int) -> list[int]:
    """The brokers to copy from: the leader first, then the in-sync followers."""
    record = replica.record
    return [
        each
        for each in dict.fromkeys((record.leader, *record.in_sync))
        if each not in (node_id, -1)
    ]


class Repairer:
    """Repairs damaged data with copies from other brokers.

    Args:
        node: This broker.
        link: Returns the connection to another broker, None if there is none.
    """

    def __init__(self, node: Node, link: Callable[[int], PeerConnection | None]) -> None:
        self._node = node
        self._link = link

    async def repair(self, damage: Damage, source: int | None = None) -> None:
        """Make a damaged range of the data tree readable again.

        Args:
            damage: The range.
            source: The broker to copy from, provided that it still has a replica; None for any
                in-sync replica.

        Raises:
            NotRepairedError: Some data is still missing; the repaired batches stay.
            StorageError: The tree cannot be written, or another range cannot be read.
        """
        node = self._node
        if not node.is_caught_up:
            raise NotRepairedError("this broker has not loaded its replica assignment yet")
        self._rebuild_state_keys(damage)
        known = sorted(node.replicas)
        self._delete_orphans(damage, known)  # first: replicas may be added during the repair
        for partition_id in known:
            span = span_of(damage, partition_id)
            replica = node.replicas.get(partition_id)
            if span is not None and replica is not None:
                await self.repair_span(replica, span, source)

    def _rebuild_state_keys(self, damage: Damage) -> None:
        """Rebuild damaged bookkeeping keys, such as log start offsets, from in-memory state."""
        start, stop = damage.start, min(damage.stop, partition_prefix(1))
        if start >= stop:
            return
        node, batch = self._node, WriteBatch()
        batch.delete_range(start, stop)
        found = []
        entries = dict([storage_id_entry(node.state.brokers[node.config.node_id].storage_id)])
        entries[DIRECTORY_GENERATION_KEY] = node.stamps.stored.to_bytes(8)
        entries |= dict.fromkeys(map(repaired_key, node.repaired.ids), b"")
        for replica in node.replicas.values():
            stored, partition_id = replica.stored, replica.partition_id
            log = stored.log
            mark = LogStartState(
                log.local_start_offset, log.next_offset, log.end_position, log.max_timestamp_ms
            )
            entries[log_start_key(partition_id)] = encode_log_start(mark)
            entries[epochs_key(partition_id)] = stored.epochs.encode()
            entries[compaction_key(partition_id)] = log.compaction.encode()
            entries[deleted_key(partition_id)] = log.deleted_to.to_bytes(8)
            found.append(stored)
        for key, value in entries.items():
            if start <= key < stop:
                batch.put(key, value)
        node.store.tree.write(batch)
        for stored in found:  # without a snapshot, rebuilding producer state is slow
            if stored.has_producer_state:
                stored.checkpoint()

    def _delete_orphans(self, damage: Damage, known: list[int]) -> None:
        """Delete damaged key ranges of partitions that this broker no longer hosts."""
        batch = WriteBatch()
        start = max(damage.start, partition_prefix(1))
        for partition_id in known:
            lower, upper = partition_prefix(partition_id), partition_prefix(partition_id + 1)
            if upper <= start or lower >= damage.stop:
                continue
            if start < lower:
                batch.delete_range(start, lower)
            start = upper
        if start < damage.stop:
            batch.delete_range(start, damage.stop)
        self._node.store.tree.write(batch)

    async def repair_span(self, replica: Replica, span: DamagedSpan, source: int | None) -> None:
        """Restore one partition's unreadable records from another replica; see `repair`."""
        node, log = self._node, replica.stored.log
        span = _extend_over_compacted(replica, span)
        position, start_key = max(span.first, log.local_start_offset), span.start_key
        while start_key < span.stop_key:
            before = replica.stored.write_position().cuts, log.local_start_offset
            end = min(span.end, log.next_offset)
            batches: list[tuple[BatchHeader, bytes]] = []
            if position < end:
                batches = await self._fetch_from_peers(
                    replica, max(position, log.earliest_offset), source
                )
            if node.replicas.get(replica.partition_id) is not replica:
                return  # the replica was removed from this broker meanwhile
            if before != (replica.stored.write_position().cuts, log.local_start_offset):
                position = max(position, log.local_start_offset)
                continue
            wanted = [each for each in batches if span.first <= each[0].base_offset < end]
            reached = batches[-1][0].next_offset if batches else end
            stop_key = span.stop_key
            if reached < end:
                stop_key = min(stop_key, batch_key(replica.partition_id, reached))
            self._replace(replica, span, start_key, stop_key, wanted)
            # The peer may have compacted these batches further, or not as far.
            log.may_overcount |= span.first < log.compaction.cleaning_to
            position, start_key = reached, stop_key

    def _replace(
        self,
        replica: Replica,
        span: DamagedSpan,
        start_key: bytes,
        stop_key: bytes,
        batches: list[tuple[BatchHeader, bytes]],
    ) -> None:
        """Replace a key range with batches, in one write."""
        write = WriteBatch()
        write.delete_range(start_key, stop_key)
        if batches:
            position, timestamp_ms = self._totals_before(replica, start_key)
            timestamp_ms_max = self._timestamp_after(replica, span.stop_key)
            for header, batch in batches:
                newest_ms = max(timestamp_ms, header.max_timestamp_ms)
                if header.max_timestamp_ms == NO_TIMESTAMP:  # the batch's append time is lost
                    newest_ms = timestamp_ms_max
                timestamp_ms = min(newest_ms, timestamp_ms_max)
                key = batch_key(replica.partition_id, header.base_offset)
                write.put(key, TOTALS.pack(position, timestamp_ms) + batch)
                position += header.length
        self._node.store.tree.write(write)

    def _totals_before(self, replica: Replica, key: bytes) -> tuple[int, int]:
        """Return the byte position and the maximum timestamp of the log just before ``key``.

        Data from ``key`` onwards is corrupt, and is not read.
        """
        prefix = partition_prefix(replica.partition_id)
        found = self._node.store.tree.scan(prefix, key, reverse=True)
        try:
            for _, value in found:
                position, timestamp_ms = TOTALS.unpack_from(value)
                return position + read_batch_header(value, TOTALS_BYTES).length, timestamp_ms
        finally:
            found.close()
        return replica.stored.log.start_position, -1

    def _timestamp_after(self, replica: Replica, key: bytes) -> int:
        """Return the log's running maximum timestamp at the next readable batch after ``key``."""
        stop = partition_prefix(replica.partition_id + 1)
        if key < stop:
            found = self._node.store.tree.scan(key, stop)
            try:
                for _, value in found:
                    timestamp_ms: int = TOTALS.unpack_from(value)[1]
                    return timestamp_ms
            finally:
                found.close()
        return replica.stored.log.max_timestamp_ms

    # --- the other replicas --------------------------------------------------------------------

    async def _fetch_from_peers(
        self, replica: Replica, offset: int, source: int | None
    ) -> list[tuple[BatchHeader, bytes]]:
        """Fetch intact batches from a peer, starting with the batch that holds an offset.

        Raises:
            NotRepairedError: No peer has the batches.
        """
        reasons, peers = [], peers_of(replica, self._node.config.node_id)
        if source is not None and source in replica.record.replicas:
            peers = [source]
        for broker_id in peers:
            try:
                return await self._fetch_from(replica, broker_id, offset)
            except (NotRepairedError, PeerError, ProtocolError) as error:
                reasons.append(f"broker {broker_id}: {error}")
        try:
            if batches := await when_downloaded(lambda: self._read_remote(replica, offset)):
                return [(header, bytes(view)) for header, view in iterate_batches(batches)]
        except RemoteReadError as error:
            reasons.append(error.detail)
        why = "; ".join(reasons) or "no other broker has a replica that is in sync"
        where = f"{replica.topic}[{replica.partition}]"
        raise NotRepairedError(f"no other broker can supply {where} from offset {offset} ({why})")

    def _read_remote(self, replica: Replica, offset: int) -> bytes:
        """Read the remote copy of local batches; the result is empty if there is none."""
        log = copy.copy(replica.stored.log)
        if log.remote is None or not log.remote.start_offset <= offset < log.remote.end_offset:
            return b""
        log.local_start_offset = log.high_watermark = log.remote.end_offset
        return self._node.store.read(log, offset, CHUNK_BYTES)

    async def _fetch_from(
        self, replica: Replica, broker_id: int, offset: int
    ) -> list[tuple[BatchHeader, bytes]]:
        link = self._link(broker_id)
        if link is None:
            raise NotRepairedError("is not connected")
        topic, partition = replica.topic, replica.partition
        digest_request = ReplicaDigestRequest(topic, partition, offset, offset, 1)
        peer_log = await link.request(digest_request, ReplicaDigestResponse, _RESPONSE_TIMEOUT_S)
        if peer_log.error:
            raise NotRepairedError(peer_log.detail or "cannot describe its log")
        if replica.stored.log.remote is not None and peer_log.log_start_offset > offset:
            raise NotRepairedError("no longer has those records on its disk")
        rack = self._node.state.brokers[broker_id].rack or ""  # followers serve only their rack
        wanted = FetchPartition(topic, partition, offset, -1, CHUNK_BYTES)
        request = FetchRequest(0, 0, CHUNK_BYTES, (wanted,), rack)
        (found,) = (await link.request(request, FetchResponse, _RESPONSE_TIMEOUT_S)).partitions
        if found.error or not found.batches:  # an empty response must not erase records
            raise NotRepairedError(found.detail or "has no records at that offset yet")
        is_compacting = peer_log.log_start_offset > max(found.log_start_offset, offset)
        if is_compacting or not has_committed_mark(replica.stored.log, peer_log):
            raise NotRepairedError("has not finished compacting that part of its log")
        log = replica.stored.log
        if peer_log.forget_to > max(offset, log.compaction.cleaned_to, comparable_from(log)):
            raise NotRepairedError("has removed tombstones that this replica still needs")
        batches = []
        for header, view in iterate_batches(found.batches):
            check_batch(view)
            batches.append((header, bytes(view)))
        return batches
