"""A new member catches up under steady writes, on each storage, and the leader's log is bounded."""

import asyncio
import threading
from contextlib import asynccontextmanager
from random import Random

import anyio
import pytest

from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_raft import FileLogStorage, MemoryLogStorage, SnapshotChunk
from streambus_storage import LSMTree
from tests.raft.servers import Register, put, run, run_simulated, running, until

STATE_BYTES = 50_000


class SlowLink:
    """A transport with a delay, which drops snapshot chunks while ``is_stalled``."""

    def __init__(self, inner):
        self.inner, self.running = inner, inner.running
        self.is_stalled = False
        self.snapshots = set()

    def send(self, to, messages):
        for each in messages:
            if isinstance(each, SnapshotChunk):
                self.snapshots.add(each.meta.index)
                if self.is_stalled:
                    continue
            asyncio.get_running_loop().call_later(0.1, self.inner.send, to, [each])


@pytest.fixture(params=["memory", "file", "broker"])
def storage(request, tmp_path):
    with LSMTree.open(tmp_path / "meta") as tree:
        made = {
            "memory": lambda: MemoryLogStorage(1),
            "file": lambda: FileLogStorage(tmp_path / "log", node_id=1),
            "broker": lambda: TreeLogStorage(tree, Random(1)),
        }[request.param]()
        made.sync_soon = lambda done: done(made.sync())  # virtual time cannot wait for a thread
        yield made


@asynccontextmanager
async def joining(storage, command_bytes=200):
    """Add a learner under ten writes a second; the snapshot's transfer takes five seconds."""
    limits = {"tick_seconds": 0.1, "snapshot_chunk_bytes": 1000, "inflight_bytes_max": 20_000}
    async with running(0, limits=limits, snapshot_log_bytes=2000, keep_entries=0) as cluster:
        await cluster.start(2, (), join=True)
        link = SlowLink(cluster.network.transport(1))
        cluster.storages[1], cluster.make_transport = storage, lambda _node: link
        leader = await cluster.start(1, [1], forward=True)
        await leader.propose(put("state", bytes(STATE_BYTES)))
        await leader.take_snapshot()

        async def write():
            while True:
                with anyio.fail_after(1):
                    await leader.propose(put("a", bytes(command_bytes)))
                await anyio.sleep(0.1)

        async with anyio.create_task_group() as group:
            group.start_soon(write)
            await leader.add_learner(2)
            yield leader, link
            group.cancel_scope.cancel()


def log_length(storage):
    return storage.last_index() - storage.first_index() + 1


@pytest.mark.parametrize("by_hand", [False, True])
def test_promotion_needs_one_transfer_and_does_not_stop_writes(storage, by_hand):
    async def test():
        async with joining(storage) as (leader, link):
            for _ in range(3 if by_hand else 0):
                await anyio.sleep(0.5)
                await leader.take_snapshot()
            assert (await leader.promote(2)).voters == (1, 2)
            assert len(link.snapshots) == 1
            await until(lambda: log_length(storage) < 12)

    run_simulated(test, seconds=20)


def test_stalled_member_releases_the_log_and_catches_up_later(storage, caplog):
    async def test():
        async with joining(storage) as (leader, link):
            await anyio.sleep(1)
            link.is_stalled = True
            await anyio.sleep(13)
            assert log_length(storage) < 12
            link.is_stalled = False
            assert (await leader.promote(2)).voters == (1, 2)

    run_simulated(test, seconds=40)
    assert "node 2 has stalled" in caplog.text


def test_member_slower_than_the_writes_retains_a_bounded_log(storage):
    async def test():
        async with joining(storage, command_bytes=20_000):
            lengths = []
            for _ in range(80):
                await anyio.sleep(0.1)
                lengths.append(log_length(storage))
            assert 10 < max(lengths) < 22  # the limit is 15 commands, from the first response

    run_simulated(test)


@pytest.mark.parametrize("storage", ["memory", "broker"], indirect=True)
@pytest.mark.parametrize("during", ["restore", "snapshot"])
def test_leaders_snapshot_may_arrive_while_an_older_one_is_in_use(storage, during):
    began, resume = threading.Event(), threading.Event()

    def slowly(chunks):
        began.set()
        resume.wait(20)
        yield from chunks

    class Slow(Register):
        def restore(self, chunks):
            super().restore(slowly(chunks) if during == "restore" else chunks)

        def snapshot(self):
            return slowly(super().snapshot())

    async def test():
        async with running(1, keep_entries=0, forward=True) as cluster:
            leader = cluster.servers[1]
            await leader.propose(put("state", bytes(1_500_000)))
            await leader.take_snapshot()
            cluster.storages[2], cluster.make_machine = storage, lambda _node: Slow()
            learner = await cluster.start(2, (), join=True, snapshot_log_bytes=1)
            await leader.add_learner(2)
            await until(began.is_set)
            cluster.network.isolate(2)
            while leader.metrics().status.first <= storage.last_index() + 1:
                await leader.propose(put("a", 1))
                newest = await leader.take_snapshot()
            cluster.network.heal()
            await until(lambda: storage.snapshot() == newest)
            resume.set()
            await until(lambda: learner.metrics().snapshots_saved or during == "restore")
            assert await learner.read("a") == 1
            assert storage.snapshot().index >= newest.index

    run(test)
