"""Any number of tasks may share a session."""

import anyio
import pytest

from tests.raft.servers import BACKENDS, put, run, run_simulated, running


@pytest.mark.parametrize("bytes_max", [20_000, 1 << 26])
def test_each_command_is_applied_once_across_a_leader_change(bytes_max):
    async def test():
        async with running(forward=True, limits={"uncommitted_bytes_max": bytes_max}) as cluster:
            leader, follower = await cluster.leader(), await cluster.follower()
            session, counts = await follower.open_session(), []

            async def client():
                for _ in range(2):
                    counts.append((await session.propose(put("a", bytes(200))))[0])
                    if len(counts) == 1500:
                        cluster.network.isolate(leader.node_id)

            async with anyio.create_task_group() as group:
                for _ in range(2500):
                    group.start_soon(client)
            assert sorted(counts) == list(range(5000))

    run_simulated(test)


@pytest.mark.parametrize("backend", BACKENDS)
def test_cancelled_requests_free_the_window(backend):
    async def test():
        async with running(2, forward=True) as cluster:
            session = await cluster.servers[1].open_session()
            cluster.network.isolate(1)
            async with anyio.create_task_group() as group:
                for _ in range(1100):
                    group.start_soon(session.propose, put("a", 1))
                await anyio.sleep(0.01)
                group.cancel_scope.cancel()
            cluster.network.heal()
            assert (await session.propose(put("b", 2)))[1] is None

    run(test, backend)
