"""Corruption found while metadata is applied is reported as corruption.

A broker opens its tables when it reads them, which may be for a partition that it learns of from
the metadata log. It exited with a failed state machine, and gave no remedy.
"""

from __future__ import annotations

import asyncio

import pytest

from tests.cluster.calm import ScriptedCluster
from tests.cluster.losses import restore_tree
from tests.support.clients import ProducerProfile


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_broker_that_finds_corruption_at_startup_is_rebuilt(has_snapshot) -> None:
    cluster = ScriptedCluster(1)

    async def script() -> None:
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        writing = asyncio.create_task(cluster.clients.produce(0, ProducerProfile("all", 50)))
        await asyncio.sleep(3.0)
        host = cluster.hosts.hosts[2]
        assert host.node is not None
        if has_snapshot:
            await host.process.start(host.broker.quorum.server.take_snapshot)
        host.node.store.tree.flush()
        cluster.hosts.kill(host, power_loss=False)
        tables = [path for path in host.disk.files() if path.endswith(".sst") and "data" in path]
        newest = max(tables)
        assert newest != min(tables), "the oldest table has the identity, which is read earlier"
        host.disk.flip_bit(newest, 20)  # its first block has the partitions' marks
        host.damaged = True  # the operator will be told to empty this disk
        said: list[str] = []
        cluster.hosts.heard = lambda _, operation, event: said.append(f"{operation}: {event}")
        cluster.hosts.start(host)
        await cluster.until(lambda: not host.damaged, "the directory is emptied")
        assert any(each.startswith("fail: data directory /broker: is damaged: ") for each in said)
        await cluster.until(lambda: cluster.has_session(2), "it is back")
        cluster.clients.stopping = True
        await writing
        cluster.history.check(await cluster.clients.read_everything())

    cluster.run(script)


def test_a_broker_whose_metadata_log_has_lost_its_end_is_rebuilt() -> None:
    """A damaged end looks like writes that lost power before their sync; the leader knows better.

    It said that its node was in quarantine, and not that its directory has to be emptied (simulated
    seed 8001027).
    """
    cluster = ScriptedCluster(2)

    async def script() -> None:
        await cluster.ready()
        host = next(each for each in cluster.hosts.all if each is not cluster.controller())
        earlier = host.disk.process_kill()
        await cluster.clients.create_topic(replication_factor=3)
        await asyncio.sleep(0.5)
        cluster.hosts.kill(host, power_loss=True, mode="drop")
        restore_tree(host.disk, earlier, "/broker/meta/")  # without the topic's acknowledged entry
        host.damaged = True
        said: list[str] = []
        cluster.hosts.heard = lambda _, operation, event: said.append(f"{operation}: {event}")
        cluster.hosts.start(host)
        await cluster.until(lambda: not host.damaged, "the directory is emptied")
        problem = "fail: data directory /broker: is damaged: this node is in quarantine: "
        assert any(each.startswith(problem) and "keep a copy" in each for each in said), said
        await cluster.until(lambda: cluster.has_session(host.node_id), "it is back")

    cluster.run(script)
