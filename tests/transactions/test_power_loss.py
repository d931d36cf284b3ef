"""A follower confirmed truncating a transactional batch, which reappeared after a power cut.

Its leader had meanwhile confirmed the marker. Once elected, the follower kept the transaction open
forever.
"""

from __future__ import annotations

from random import Random

import pytest

from streambus_broker.config.topics import TopicSettings
from streambus_broker.log.partition import PartitionLog
from streambus_broker.log.store import LogStore
from streambus_broker.log.transactions import TRANSACTIONAL
from streambus_broker.partitions.replica_log import ReplicaLog
from streambus_protocol import COORDINATION_TOPIC, ProducerStamp, encode_batch, read_batch_header
from streambus_storage import LSMTree, Options
from streambus_storage.testing import SimulatedClock, SimulatedFileSystem, SimulatedScheduler

PLAIN = encode_batch([b"x"], base_timestamp_ms=0)
IN_TRANSACTION = encode_batch(
    [b"x"], base_timestamp_ms=0, flags=TRANSACTIONAL, producer=ProducerStamp(7, 0, 0)
)


def opened(disk: SimulatedFileSystem) -> LSMTree:
    scheduler = SimulatedScheduler(1, clock=SimulatedClock())
    return LSMTree.open("/data", Options(file_system=disk, scheduler=scheduler, reserve_bytes=0))


def replica_in(tree: LSMTree, topic: str) -> ReplicaLog:
    log = PartitionLog(topic, 0, 1, TopicSettings())
    replica = ReplicaLog(log, LogStore(tree, "/data", 1 << 20))
    replica.recover()
    return replica


@pytest.mark.parametrize("starts_over", [False, True])
@pytest.mark.parametrize(
    ("topic", "batch", "is_synced"),
    [("t", IN_TRANSACTION, True), (COORDINATION_TOPIC, PLAIN, True), ("t", PLAIN, False)],
    ids=["a transaction", "held offsets", "other records cost no sync"],
)
def test_dropped_batch_does_not_reappear(
    topic: str, batch: bytes, is_synced: bool, starts_over: bool
) -> None:
    disk = SimulatedFileSystem()
    with opened(disk) as tree:
        replica = replica_in(tree, topic)
        replica.append(read_batch_header(batch), batch)
        tree.sync()
        if starts_over:
            replica.truncate_fully(0)
        else:
            replica.truncate(0)
        found = disk.power_cut(Random(1), "drop")
    with opened(found) as tree:
        assert replica_in(tree, topic).log.next_offset == (0 if is_synced else 1)
