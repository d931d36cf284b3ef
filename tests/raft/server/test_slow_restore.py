"""Entries that are committed during a restore are applied as soon as it ends."""

import threading

import anyio

from tests.raft.servers import TICK_SECONDS, Register, put, run, running


def test_an_idle_sole_voter_applies_its_log_after_a_slow_restore():
    may_finish = threading.Event()

    class SlowRegister(Register):
        def restore(self, chunks):
            may_finish.wait(60)
            super().restore(chunks)

    async def wait_until(holds):
        while not holds():  # a request would give the server new work
            await anyio.sleep(TICK_SECONDS)

    async def test():
        async with running(1) as cluster:
            server = await cluster.leader()
            await server.propose(put("a", 1))
            await server.take_snapshot()
            await server.propose(put("b", 2))
            last = server.metrics().status.commit
            await cluster.stop(1)
            cluster.make_machine = lambda _: SlowRegister()
            server = await cluster.start(1, (1,), limits={"tick_seconds": 3600})  # no tick helps
            await wait_until(lambda: server.metrics().status.commit > last)
            may_finish.set()
            await wait_until(lambda: cluster.machines[1].count == 2)
            assert cluster.machines[1].values == {"a": 1, "b": 2}

    run(test)
