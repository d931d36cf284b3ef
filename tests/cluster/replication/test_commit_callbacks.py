"""A callback for a commit runs after the log's high watermark has moved.

A coordinator deletes the head of its log in such a callback. The log's start never passes its high
watermark, so it stayed behind the deleted records. Followers took these for a gap, missed a
tombstone, and would have brought a deleted entry back as the next coordinator.
"""

from __future__ import annotations

from random import Random

from streambus_broker.partitions.append import append
from streambus_broker.partitions.node import when_committed
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_protocol import encode_batch
from tests.cluster.calm import ScriptedCluster

ACKS_ALL = -1


def test_a_log_begins_where_a_commit_callback_has_cut_it() -> None:
    cluster = ScriptedCluster(3)

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(cluster.hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(cluster.hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=3)
            await producer.send("t", b"first")
        (node,) = (h.node for h in cluster.hosts.all if h.node and h.node.logs["t", 0].leads)
        log = node.logs["t", 0]
        replica = node.replicas[log.partition_id]
        append(node, replica, encode_batch([b"second"], base_timestamp_ms=1), ACKS_ALL)
        when_committed(node, replica, 2, lambda _: node.store.advance_log_start(log, 2))
        await cluster.until(lambda: log.high_watermark == 2, "the commit")
        assert log.local_start_offset == 2

    cluster.run(script)
