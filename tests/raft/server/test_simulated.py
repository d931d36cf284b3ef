"""The whole server under virtual time, with no real clock, thread or RNG."""

from __future__ import annotations

from contextlib import AsyncExitStack
from random import Random

import anyio

from streambus_broker.testing import Simulation
from streambus_raft import Config, MemoryLogStorage, MemoryNetwork, NodeId, RaftServer
from tests.raft.servers import Register, put


def play(seed: int) -> tuple[list[tuple[float, int, int]], list[list[int]], float]:
    """Two virtual minutes with a cut every fifteen seconds: return leaders and applied commands."""
    simulation = Simulation(seed)
    leaders: list[tuple[float, int, int]] = []
    machines = {node: Register() for node in (1, 2, 3)}

    async def main() -> None:
        network = MemoryNetwork()
        async with AsyncExitStack() as stack:
            servers = [
                await stack.enter_async_context(
                    RaftServer(
                        node,
                        (1, 2, 3),
                        machine,
                        MemoryLogStorage(node),
                        network.transport(node),
                        config=Config(node_id=NodeId(node)),
                        forward=True,
                        snapshot_log_bytes=500,
                        keep_entries=5,
                        bootstrap=True,
                        random=Random(seed * 10 + node),
                    )
                )
                for node, machine in machines.items()
            ]
            for minute in range(6):
                network.heal()
                await anyio.sleep(5)
                session = await servers[minute % 3].open_session()
                for number in range(10):
                    await session.propose(put("key", [minute, number]))
                leader = servers[minute % 3].leadership.leader
                assert leader is not None
                leaders.append((anyio.current_time(), leader, servers[0].leadership.term))
                network.isolate(leader)
                await anyio.sleep(10)
            network.heal()
            await anyio.sleep(10)
            assert servers[0].metrics().snapshots_saved > 1

    simulation.run(main)
    assert {machine.count for machine in machines.values()} == {60}
    return leaders, [machine.indexes[-20:] for machine in machines.values()], simulation.loop.time()


def test_run_is_determined_by_seed() -> None:
    first = play(1)
    assert play(1) == first
    assert play(2) != first
    assert len({leader for _, leader, _ in first[0]}) > 1, "leadership never moved"
    assert first[2] > 90
