"""Data directories of format 1, which release d22ac96 wrote.

A single broker of that release had no Raft log: it kept its topics in the ``meta`` tree itself.
`migrate` turns them into the first snapshot of a quorum with one voter. Its last step is one atomic
write, and every step before it can be repeated, so a crash at any point loses nothing.

A member of a cluster needs no migration: `controller.format_1` replays its log. But it cannot be in
one quorum with brokers that still run that release.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import msgpack

from streambus_broker.config.addresses import parse_voters, split_address
from streambus_broker.controller.records import ClusterRecord, TopicRecord
from streambus_broker.controller.state import ClusterState
from streambus_broker.errors import DataDirectoryError, StoredStateError
from streambus_broker.log.keys import (
    DIRECTORY_GENERATION_KEY,
    METADATA_END_KEY,
    TOTALS_BYTES,
    batch_key,
    epochs_key,
    partition_prefix,
)
from streambus_broker.network.peers import OutdatedPeerError, PeerError, connect
from streambus_broker.partitions.epochs import LeaderEpochs
from streambus_broker.quorum.identity import FORMAT_KEY, Identity, identity_entry, storage_id_entry
from streambus_broker.quorum.raft_log import reset_to_snapshot
from streambus_protocol import COORDINATION_TOPIC, read_batch_header
from streambus_raft import Membership, NodeId, encode_snapshot
from streambus_storage import WriteBatch

if TYPE_CHECKING:
    from random import Random

    from streambus_broker.config.broker import BrokerConfig
    from streambus_protocol import BatchHeader
    from streambus_storage import LSMTree

_MIGRATED = 2
"""The format version written to a migrated directory, so that release d22ac96 refuses it."""
_CLUSTER_KEY, _TOPIC_PREFIX, _TOPIC_END = b"cluster", b"topic/", b"topic0"
_PROBE_TIMEOUT_S = 2.0


def read_standalone(meta: LSMTree, config: BrokerConfig) -> ClusterState:
    """Convert a standalone broker's metadata to the state of a single-broker cluster.

    Raises:
        StoredStateError: The metadata is invalid or in another format, or the settings name other
            brokers or another node id.
        StorageError: The tree cannot be read.
    """
    path, replicas = config.data_dir, (config.node_id,)
    try:
        version = msgpack.unpackb(meta.get(FORMAT_KEY))
        if version != 1:
            raise ValueError(f"format {version!r} without an identity")
        cluster_id, next_partition_id, starts, _, *more = msgpack.unpackb(meta.get(_CLUSTER_KEY))
        topics = [TopicRecord.decode(value) for _, value in meta.scan(_TOPIC_PREFIX, _TOPIC_END)]
    except (TypeError, ValueError, msgpack.UnpackException) as exc:
        remedy = "nothing was changed; start the release that wrote it, or restore it"
        raise StoredStateError(path, f"has metadata that cannot be read: {exc}", remedy) from exc
    if config.join or (config.voters and tuple(parse_voters(config.voters)) != replicas):
        raise StoredStateError(
            path,
            "belongs to a single broker, and cannot become part of another cluster",
            "start it without --voters and --join, and let the other brokers join it",
        )
    owners = {each.leader for topic in topics for each in topic.partitions}
    if owners and config.node_id not in owners:
        problem = f"belongs to node {min(owners)}, this is node {config.node_id}"
        raise StoredStateError(path, problem, f"start it with --node-id {min(owners)}")
    if any(topic.name == COORDINATION_TOPIC for topic in topics):
        raise StoredStateError(
            path,
            f"has a topic named {COORDINATION_TOPIC}, which is now the name of an internal topic",
            "copy its records and delete it with the release that wrote it",
        )
    state = ClusterState(next_producer_id=more[0] if more else 1, index=1)
    # The number of starts was the leader epoch of every partition.
    state.cluster = ClusterRecord(cluster_id, next_partition_id, epochs_from=starts)
    for topic in topics:
        partitions = tuple(
            each._replace(
                replicas=replicas, leader=replicas[0], leader_epoch=starts + 1, in_sync=replicas
            )
            for each in topic.partitions
        )
        state.topics[topic.name] = replace(topic, partitions=partitions)
    return state


def check_standalone(meta: LSMTree, data: LSMTree | None, config: BrokerConfig) -> None:
    """Check that a single broker can be migrated, and that its two trees belong together.

    Format 1 has no storage id that ties the metadata tree to the data tree. If mismatched trees
    were migrated, the broker would delete the records of partitions missing from the metadata.

    Raises:
        StoredStateError: `read_standalone` rejects the metadata or the settings, or the records are
            newer than the metadata.
        StorageError: A tree cannot be read.
    """
    unused = partition_prefix(read_standalone(meta, config).cluster.next_partition_id)
    if data is None or (last := data.last()) is None:
        return
    if last[0] >= unused or any(
        data.get(key) for key in (DIRECTORY_GENERATION_KEY, METADATA_END_KEY)
    ):
        raise StoredStateError(
            config.data_dir,
            "has records that are newer than its metadata, or another broker's",
            "nothing was changed; restore meta/ and data/ from the same copy",
        )


def migrate(meta: LSMTree, data: LSMTree, config: BrokerConfig, random: Random) -> None:
    """Migrate a standalone broker's directory to a single-voter cluster, keeping the cluster id.

    Raises:
        StoredStateError: `read_standalone` rejects the metadata or the settings; nothing was
            changed.
        StorageError: A tree cannot be read or written; the next start repeats the migration.
    """
    state, node_id = read_standalone(meta, config), config.node_id
    group = f"metadata-{random.getrandbits(128):032x}"
    identity = Identity(node_id, random.randbytes(16), group, (node_id,))
    batch = WriteBatch()
    batch.put(*storage_id_entry(identity.storage_id))
    for topic in state.topics.values():
        for each in topic.partitions:
            batch.put(epochs_key(each.partition_id), _epochs_of(data, each.partition_id).encode())
    data.write(batch, sync=True)
    batch = WriteBatch()
    snapshot = encode_snapshot(state.encode())
    reset_to_snapshot(batch, state.index, Membership((NodeId(node_id),)), snapshot)
    batch.put(*identity_entry(identity))
    batch.put(FORMAT_KEY, msgpack.packb(_MIGRATED))
    batch.delete(_CLUSTER_KEY)
    batch.delete_range(_TOPIC_PREFIX, _TOPIC_END)
    meta.write(batch, sync=True)


def _epochs_of(data: LSMTree, partition_id: int) -> LeaderEpochs:
    """Find where each leader epoch begins in a log. Cost: a binary search for each epoch."""
    epochs, first_from = LeaderEpochs(), partial(_first_from, data, partition_id)
    last = data.last(partition_prefix(partition_id))
    if last is None:
        return epochs
    offsets = range(read_batch_header(last[1], TOTALS_BYTES).base_offset + 1)
    offset = 0
    while offset in offsets:
        header = first_from(offset)
        epochs.assign(header.leader_epoch, header.base_offset)
        offset = bisect_right(
            offsets, header.leader_epoch, offset, key=lambda each: first_from(each).leader_epoch
        )
    return epochs


def _first_from(data: LSMTree, partition_id: int, offset: int) -> BatchHeader:
    with closing(data.scan(batch_key(partition_id, offset))) as batches:
        return read_batch_header(next(batches)[1], TOTALS_BYTES)


async def refuse_mixed_start(config: BrokerConfig) -> None:
    """Check that none of the brokers that the settings name still runs release d22ac96.

    Raises:
        DataDirectoryError: A broker still runs that release.
    """
    voters = parse_voters(config.voters) if config.voters else {}
    addresses = [address for node_id, address in voters.items() if node_id != config.node_id]
    if config.join:
        addresses.append(split_address(config.join))
    found = await asyncio.gather(*(_runs_format_1(*each) for each in addresses))
    old = [
        f"{host}:{port}" for (host, port), is_old in zip(addresses, found, strict=True) if is_old
    ]
    if old:
        raise DataDirectoryError(
            config.data_dir,
            "is of release d22ac96, which cannot be upgraded by a rolling restart and still runs at"
            f" {', '.join(old)}",
            "nothing was changed; stop all brokers, then start all of them with this release",
        )


async def _runs_format_1(host: str, port: int) -> bool:
    try:
        link = await connect(host, port, cluster_id=None, expect=None, timeout_s=_PROBE_TIMEOUT_S)
    except PeerError as error:
        return isinstance(error, OutdatedPeerError)
    link.close()
    return False
