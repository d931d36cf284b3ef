"""When processes may join, replicas may move, and folders may be deleted."""

import asyncio
import io
import os
import shutil
from types import SimpleNamespace

import pytest

from streambus_broker import BrokerConfig
from streambus_broker.controller import commands as c
from streambus_broker.processes.channel import Growth
from streambus_broker.processes.child import Child
from streambus_broker.processes.layout import START_EMPTY, Layout, Target
from streambus_broker.processes.resizing import Resizer
from streambus_broker.processes.supervisor import Supervisor
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin
from streambus_storage import LSMTree

SECOND = 1000101


class Host:
    """Process 0 in the simulator. Process 1 only registers, so no move ever ends."""

    def __init__(self, broker, admin):
        self.admin, self.node, self.quorum = admin, broker.node, broker.quorum
        self.resizer = Resizer(broker.node, broker.quorum)

    async def register(self, host_id="a", node_id=SECOND, **losses):
        facts = b"i", b"%d" % node_id, f"host-{host_id}", 9092, None, c.LEVEL_MIN, c.LEVEL_MAX
        await self.quorum.propose(c.RegisterBroker(node_id, *facts, host_id=host_id, **losses))

    async def create_topic(self):
        await self.quorum.propose(c.CreateTopic("t", b"t" * 16, 6, 1, {}, 100))

    async def growth(self, *, is_new_directory=False):
        return (await self.resizer.check_growth([1], is_new_directory)).status


@pytest.fixture
def simulate(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    cluster = SimulatedCluster(1, brokers=1, host_id="a")

    async def program(scenario):
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await scenario(Host(cluster.machines[1].broker, admin))

    return lambda scenario: cluster.run(lambda: program(scenario))


@pytest.mark.parametrize(("size_bytes", "moves"), [(501, 0), (500, 1), (250, 2), (1, 3)])
def test_all_copies_together_take_at_most_half_of_the_free_space(simulate, size_bytes, moves):
    async def scenario(host):
        await host.create_topic()
        await host.register()
        for _ in range(2):  # the second step finds copies in progress
            left = await host.resizer.step([0, 1], {("t", n): size_bytes for n in range(6)})
            assert sum(len(e.adding) for e in host.node.state.topics["t"].partitions) == moves
            assert "left to move: 3" in left
            assert ("free disk space" in left) == (not moves)

    simulate(scenario)


def test_process_with_the_only_replicas_is_neither_emptied_nor_removed(simulate):
    async def scenario(host):
        await host.register()
        assert await host.growth() is Growth.READY
        await host.create_topic()
        assert await host.growth() is Growth.BLOCKED
        assert await host.growth(is_new_directory=True) is Growth.READY
        assert await host.resizer.step([0], {})
        assert host.node.state.brokers[SECOND].accepts_replicas
        assert not host.resizer.is_removed(1)

    simulate(scenario)


def test_broker_of_another_host_is_neither_displaced_nor_retired(simulate):
    async def scenario(host):
        await host.register("b")
        assert await host.growth() is Growth.BLOCKED
        assert not await host.resizer.step([0], {})

    simulate(scenario)


def test_unregistered_process_counts_as_neither_started_nor_removed(simulate):
    async def scenario(host):
        assert await host.resizer.step([0, 1], {})
        assert not host.resizer.is_removed(1)

    simulate(scenario)


def test_no_process_joins_during_maintenance(simulate):
    async def scenario(host):
        await host.admin.alter_member(1, "maintenance_on")
        assert await host.growth() is Growth.BLOCKED

    simulate(scenario)


def create(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def test_nothing_starts_or_is_deleted_while_process_0_is_down(tmp_path):
    create(tmp_path, "meta/CURRENT", "processes/1/meta/CURRENT")
    supervisor = Supervisor(BrokerConfig(data_dir=str(tmp_path)), 3, io.StringIO(), lambda: False)
    children = supervisor._children
    children |= {n: Child(n, io.StringIO(), supervisor._logger, lambda: None) for n in (0, 1)}
    children[1].is_removed = True
    supervisor._ending.set()  # a wrong decision must not spawn a process
    assert asyncio.run(supervisor._step())
    assert Layout(tmp_path).has_data(1)
    assert list(children) == [0, 1]


def test_permission_to_start_empty_counts_once(tmp_path):
    create(tmp_path, f"processes/1/{START_EMPTY}")
    layout = Layout(tmp_path)
    assert not layout.has_data(1)
    assert [layout.take_start_empty(n) for n in (2, 1, 1)] == [False, True, False]


def test_discarding_keeps_the_audit_log_and_the_other_processes(tmp_path):
    create(tmp_path / "processes", "1/meta/a", "1/data/b", "1/audit/log", "2/data/other")
    Layout(tmp_path).discard(1)
    assert {each.name for each in tmp_path.rglob("*") if each.is_file()} == {"log", "other"}


@pytest.mark.skipif(not os.path.exists("/proc/self/fd"), reason="needs Linux")
def test_layout_is_synced_before_and_after_its_rename(tmp_path, monkeypatch):
    synced, folder = [], tmp_path / "processes"

    def fsync(descriptor):
        written = [each.name for each in folder.iterdir() if each.stat().st_size]
        synced.append((os.path.realpath(f"/proc/self/fd/{descriptor}"), written))

    monkeypatch.setattr(os, "fsync", fsync)
    Layout(tmp_path).write(Target(2, is_reached=False))
    assert synced == [
        (str(tmp_path), []),
        (str(folder / "layout.new"), ["layout.new"]),
        (str(folder), ["layout.json"]),
    ]


@pytest.mark.parametrize(
    ("in_sync", "growth"), [((SECOND,), Growth.BLOCKED), ((SECOND, 2), Growth.READY)]
)
def test_empty_process_starts_only_if_another_host_is_in_sync(simulate, in_sync, growth):
    async def scenario(host):
        await host.register()
        await host.register("b", 2)
        topic = c.CreateTopic("t", b"t" * 16, 1, len(in_sync), {}, 100, assignments=(in_sync,))
        await host.quorum.propose(topic)
        await host.quorum.propose(c.Reassign((("t", 0, (SECOND, 2)),)))
        assert await host.growth() is growth

    simulate(scenario)


def test_only_a_surplus_process_that_never_joined_is_discarded_unasked(tmp_path):
    create(tmp_path, "meta/CURRENT")
    for index, used in enumerate((None, None, "meta", "data", None, None), 1):
        for name in ("meta", "data"):
            (folder := tmp_path / f"processes/{index}/{name}").mkdir(parents=True)
            with LSMTree.open(str(folder)) as tree:
                if name == used:
                    tree.put(b"key", b"")
    create(tmp_path, "processes/5/data/7.sst.damaged")
    (tmp_path / "processes/6/data/CURRENT").write_text("damaged")
    supervisor = Supervisor(BrokerConfig(data_dir=str(tmp_path)), 2, io.StringIO(), lambda: False)
    asyncio.run(supervisor._discard_unjoined())
    assert list(Layout(tmp_path).directories()) == [0, 1, 3, 4, 5, 6]


def test_repaired_process_stays_in_sync_only_where_no_sibling_is(simulate):
    async def scenario(host):
        await host.register()
        for name, replicas in {"own": (SECOND,), "shared": (SECOND, 1)}.items():
            facts = name, name.encode().ljust(16), 1, len(replicas), {}, 100
            await host.quorum.propose(c.CreateTopic(*facts, assignments=(replicas,)))
        state = host.node.state
        ends = tuple((state.partition(each, 0).partition_id, 5) for each in ("own", "shared"))
        await host.register(is_older_copy=True, repaired_ends=ends)
        assert state.partition("own", 0).leader == SECOND
        assert state.partition("shared", 0).in_sync == (1,)
        assert list(state.truncations) == [ends[0][0]]

    simulate(scenario)
