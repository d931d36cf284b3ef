"""Replica fetchers that have no partitions to follow, or that encounter errors."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING, Any

from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster

if TYPE_CHECKING:
    from tests.cluster.hosts import Host

_LONG_S = 15.0


def _leader_of(cluster: ScriptedCluster, topic: str) -> Host:
    node = cluster.controller().node
    assert node is not None
    return cluster.hosts.hosts[node.state.topics[topic].partitions[0].leader]


def test_fetcher_idles_without_partitions() -> None:
    cluster = ScriptedCluster(2)
    bootstrap = cluster.hosts.bootstrap

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=3)
            await producer.send("t", b"x")
            leader = _leader_of(cluster, "t").node
            assert leader is not None
            assert len(leader.fetch_sessions) == 2
            await admin.delete_topic("t")
            await asyncio.sleep(_LONG_S)
            assert len(leader.fetch_sessions) == 0
            for number in range(3):  # every broker leads one
                name = f"u{number}"
                await admin.create_topic(name, partitions=1, replication_factor=3)
                await producer.send(name, b"x")

    cluster.run(script)


def test_dead_leader_is_not_retried_forever() -> None:
    cluster = ScriptedCluster(3)
    bootstrap = cluster.hosts.bootstrap

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=3)
            await producer.send("t", b"x")
            dead = _leader_of(cluster, "t")
            cluster.hosts.kill(dead, power_loss=False)
            await producer.send("t", b"x")
            complaints: list[str] = []
            cluster.hosts.heard = lambda _host, operation, _event: complaints.append(operation)
            for host in cluster.hosts.all:
                if host.node is not None:
                    fetcher = host.node.fetchers._fetchers.get(dead.node_id)
                    if fetcher is not None:
                        fetcher._problem = ""  # so that it would complain once more
            await asyncio.sleep(_LONG_S)
            assert "follow" not in complaints

    cluster.run(script)


def test_unexpected_error_does_not_stop_the_fetcher() -> None:
    """Found by reading: the task ended without a word, and its partitions stayed behind."""
    cluster = ScriptedCluster(4)
    bootstrap = cluster.hosts.bootstrap

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(bootstrap, random=Random(1)) as admin,
            AsyncProducer(bootstrap, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, replication_factor=3)
            await producer.send("t", b"x")
            leader = _leader_of(cluster, "t")
            follower = next(host for host in cluster.hosts.all if host is not leader)
            assert follower.node is not None
            session = follower.node.fetchers._fetchers[leader.node_id].session
            received = session.handle_response

            def wrong(*_: Any) -> Any:
                session.handle_response = received  # type: ignore[method-assign]  # once
                raise RuntimeError("as in a test")

            session.handle_response = wrong  # type: ignore[method-assign,assignment]  # once
            await producer.send("t", b"y")
            (replica,) = follower.node.replicas.values()
            await cluster.until(lambda: replica.stored.durable == 2, "it follows")
            assert follower.node.server.unexpected_errors == 1

    cluster.run(script)
