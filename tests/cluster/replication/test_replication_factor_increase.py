"""A topic that went from one replica to three refused ``acks=all`` until a copy was complete."""

from __future__ import annotations

from random import Random

import pytest

from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster


@pytest.mark.parametrize("config", [{}, {"min_insync_replicas": 2}])
def test_a_topic_takes_writes_while_its_new_replicas_copy(config: dict[str, int]) -> None:
    cluster = ScriptedCluster(5)
    bootstrap = cluster.hosts.bootstrap

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, delivery_timeout_ms=30_000, random=Random(2)) as producer,
        ):
            await admin.alter_cluster({"replication_throttle_bytes_per_s": 2_000})
            await admin.create_topic("t", partitions=1, replication_factor=1, config=config)
            for _ in range(40):
                await producer.send("t", bytes(100_000))
            await admin.set_replication_factor("t", 3)
            assert (await producer.send("t", b"meanwhile")).offset == 40
            (moving,) = (await admin.describe_cluster()).troubles
            assert (moving.problem, len(moving.in_sync)) == ("reassigning", 1)

            await admin.alter_cluster({"replication_throttle_bytes_per_s": None})
            state = cluster.controller().node.state  # type: ignore[union-attr]  # it serves
            await cluster.until(lambda: not state.partition("t", 0).adding, "the copies")
            assert state.min_in_sync(state.topic("t"), 0) == 2

    cluster.run(script)
