"""The leader deletes the records that a copying follower needs next."""

from __future__ import annotations

from random import Random

from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster

_RATE = 2_000  # bytes per second


def test_follower_continues_after_its_next_records_are_deleted() -> None:
    """It got nothing any more of any partition of this leader, until the one was written to."""
    cluster = ScriptedCluster(5)
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=3)
            state = cluster.controller().node.state  # type: ignore[union-attr]  # it serves
            leader, _, follower = map(
                hosts.hosts.__getitem__, state.topics["t"].partitions[0].replicas
            )
            node = leader.node
            assert node is not None
            await cluster.until(lambda: bool(node.replicas), "the leader has the partition")
            (replica,) = node.replicas.values()
            hosts.kill(follower, power_loss=False)
            await cluster.until(lambda: len(replica.record.in_sync) == 2, "the others go on")
            for _ in range(20):
                await producer.send("t", bytes(5_000))
            await admin.alter_cluster({"replication_throttle_bytes_per_s": _RATE})
            hosts.start(follower)
            leading = replica.leading
            assert leading is not None
            await cluster.until(
                lambda: 0 < leading.followers[follower.node_id].fetch_offset < 20,
                "it is being copied",
            )
            log = replica.stored.log
            node.store.advance_log_start(log, log.high_watermark)
            await cluster.until(lambda: len(replica.record.in_sync) == 3, "it is in sync", 10.0)
            assert follower.node is not None
            assert follower.node.logs["t", 0].local_start_offset == 20

    cluster.run(script)
