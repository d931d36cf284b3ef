"""Brokers that stay registered but block or delay commits: broken routes and slow disks."""

import asyncio

import pytest

from streambus_broker.config.features import Feature
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_protocol import COORDINATION_TOPIC
from tests.broker.matrices import diagonal
from tests.support.slices import full_only
from tests.upgrades.releases import two_releases

PARTITION = TopicPartition("t", 0)


class World(SimulatedCluster):
    """A cluster with one partition; every acknowledged record is read back at the end."""

    def __init__(self, brokers=3):
        super().__init__(1, brokers=brokers, broker_timeout_ms=1800, leader_balance_ms=3000)
        self.acknowledged = []

    def play(self, scenario):
        async def program():
            async with (
                AsyncAdmin(self.address, random=self.random) as self.admin,
                AsyncProducer(self.address, random=self.random) as self.producer,
            ):
                await self.admin.create_topic("t", partitions=1, replication_factor=3)
                controller = self.controller.config.node_id
                await scenario(controller, *(e for e in self.machines if e != controller))
            async with AsyncConsumer(
                self.address, "t", start="earliest", random=self.random
            ) as consumer:
                read = []
                while len(read) < len(self.acknowledged):
                    read += [each.value for each in await consumer.poll()]
            assert read == self.acknowledged

        self.run(program, limit_s=300)

    @property
    def controller(self):
        brokers = (each.broker for each in self.machines.values() if each.broker)
        return next(each.node for each in brokers if each.quorum.is_controller)

    @property
    def record(self):
        return self.controller.state.partition(*PARTITION)

    @property
    def marked(self):
        return {e.broker_id for e in self.controller.state.brokers.values() if e.slow_disk}

    async def place(self, *replicas):
        await self.admin.reassign({PARTITION: list(replicas)})
        while (self.record.leader, self.record.in_sync) != (replicas[0], replicas):
            await asyncio.sleep(0.2)
        await self.send()

    async def send(self):
        """Return the seconds that a write took."""
        began_s, value = self.now_s, b"%d" % len(self.acknowledged)
        await self.producer.send("t", value)
        self.acknowledged.append(value)
        return self.now_s - began_s

    async def write_for(self, duration_s):
        """Return the seconds that the slowest write took."""
        end_s, slowest_s = self.now_s + duration_s, 0
        while self.now_s < end_s:
            slowest_s = max(slowest_s, await self.send())
            await asyncio.sleep(0.5)
        return slowest_s

    def drop_packets(self, source, target):
        self.simulation.network.block(self.machines[source].name, self.machines[target].name)

    def refuse_connections(self, source, target):
        route = self.machines[source].name, self.machines[target].name
        self.simulation.network.no_route.add(route)
        self.simulation.network.cut(*route)


@pytest.mark.parametrize(
    ("fault", "gap_s"),
    [
        pytest.param("partition", 0, marks=full_only),
        ("partition", 12),
        ("drop_packets", 0),
        pytest.param("refuse_connections", 0, marks=full_only),
    ],
)
def test_a_leader_without_followers_hands_over_until_the_fault_ends(fault, gap_s):
    world = World(4)

    async def scenario(_controller, leader, one, other):
        await world.place(leader, one, other)
        epoch = world.record.leader_epoch
        getattr(world, fault)(one, leader)
        await world.write_for(gap_s)
        assert world.record.leader == leader
        getattr(world, fault)(other, leader)
        assert await world.send() < 10
        assert await world.write_for(12) < 0.5
        assert world.record.leader_epoch == epoch + 1
        world.heal()
        await world.write_for(8)
        assert (world.record.leader, world.record.in_sync) == (leader, (leader, one, other))

    world.play(scenario)


def test_leadership_stays_if_no_replica_could_commit():
    world = World()

    async def scenario(_controller, leader, follower):
        await world.place(leader, follower)
        before = world.record
        world.partition(leader, follower)
        sending = asyncio.create_task(world.send())
        await asyncio.sleep(20)
        assert (world.record, sending.done()) == (before, False)
        world.heal()
        await sending

    world.play(scenario)


def test_a_controller_that_is_cut_from_its_followers_hands_over_both_roles():
    world = World(5)

    async def scenario(controller, one, other, *_):
        await world.place(controller, one, other)
        world.partition(controller, one)
        world.partition(controller, other)
        assert await world.send() < 20
        assert await world.write_for(10) < 0.5

    world.play(scenario)


@diagonal
@pytest.mark.parametrize("sync_s", [2, 60])
@pytest.mark.parametrize("role", ["follower", "leader", "controller"])
def test_writes_bypass_one_slow_disk(role, sync_s):
    world = World()

    async def scenario(controller, one, other):
        slow = {"follower": other, "leader": one, "controller": controller}[role]
        await world.place(*((slow, one, other) if slow == controller else (one, other, controller)))
        await asyncio.sleep(1)
        world.machines[slow].sync_delay_s = sync_s
        assert await world.write_for(15) < 12
        assert await world.write_for(5) < 0.1
        assert world.marked == {slow}
        assert world.controller.config.node_id != slow
        health = await world.admin.cluster_health()
        assert [e.brokers for e in health.warnings if e.code == "slow_disk"] == [(slow,)]
        assert health.can_write
        for acks in (1, "all") * 2:  # new clients may ask the slow broker first
            async with AsyncProducer(world.address, acks=acks, random=world.random) as fresh:
                world.producer = fresh
                assert await world.send() < 5

    world.play(scenario)


def test_coordinators_leave_a_slow_disk():
    world = World()

    async def scenario(*_):
        await world.send()
        async with AsyncConsumer(
            world.address, "t", group="g", start="earliest", random=world.random
        ) as consumer:
            assert await consumer.poll(timeout=20)
            await consumer.commit()
            logs = (e for e in world.controller.replicas.values() if e.topic == COORDINATION_TOPIC)
            slow = max(logs, key=lambda each: each.stored.log.next_offset).record.leader
            world.machines[slow].sync_delay_s = 2
            await world.write_for(15)
            assert await consumer.poll(timeout=5)
            began_s = world.now_s
            await consumer.commit()
            assert world.now_s - began_s < 0.5

    world.play(scenario)


def test_an_idle_broker_returns_only_when_its_disk_has_recovered():
    world = World()

    async def scenario(controller, slow, other):
        await world.place(slow, other, controller)
        world.machines[slow].sync_delay_s = 1
        await world.write_for(10)
        before = world.record
        await asyncio.sleep(80)
        assert (world.record, world.marked) == (before, {slow})
        world.machines[slow].sync_delay_s = 0
        await asyncio.sleep(25)
        assert (world.record.leader, len(world.record.in_sync)) == (slow, 3)

    world.play(scenario)


def test_a_slow_replica_is_in_sync_while_the_minimum_needs_it():
    world = World()

    async def scenario(controller, slow, other):
        await world.place(other, slow, controller)
        world.machines[slow].sync_delay_s = 0.3
        await world.write_for(8)
        assert world.record.in_sync == (other, controller)
        world.kill(other)
        assert 0.3 < await world.write_for(5) < 5
        assert world.record.in_sync == (slow, controller)
        world.start(other)
        await world.write_for(8)
        assert world.record.in_sync == (other, controller)

    world.play(scenario)


def test_new_topics_and_reassignments_complete_with_a_slow_disk():
    world = World()

    async def scenario(controller, slow, other):
        await world.place(other, slow, controller)
        world.machines[slow].sync_delay_s = 0.3
        await world.write_for(8)
        await world.admin.create_topic("new", partitions=1, replication_factor=3)
        for replicas in ((other, controller), (other, controller, slow)):
            await world.admin.reassign({PARTITION: list(replicas)})
            await world.write_for(5)
            assert (world.record.replicas, world.record.adding) == (replicas, ())
        for record in (world.record, world.controller.state.partition("new", 0)):
            assert (len(record.replicas), set(record.in_sync)) == (3, {other, controller})

    world.play(scenario)


def test_maintenance_bypasses_a_moderately_slow_disk():
    world = World()

    async def scenario(controller, slow, other):
        await world.place(other, slow, controller)
        world.machines[slow].sync_delay_s = 0.04
        await world.write_for(8)
        assert await world.send() > 0.04
        await world.admin.alter_member(slow, "maintenance_on")
        await world.write_for(8)
        assert await world.send() < 0.04

    world.play(scenario)


@pytest.mark.parametrize("condition", ["all slow", "distant", "saturated", "one stall"])
def test_nothing_changes_without_one_persistently_slow_disk(condition):
    world = World(5 if condition == "all slow" else 3)

    async def saturate(node_id):
        for _ in range(30):
            world.pause(node_id)
            await asyncio.sleep(0.4)
            world.resume(node_id)
            await asyncio.sleep(0.05)

    async def scenario(controller, one, other, *_):
        await world.place(one, other, controller)
        before, machine = world.record, world.machines[other]
        await asyncio.sleep(12)  # idle for longer than a follower may lag
        for each in world.machines.values():
            if condition == "all slow":
                each.sync_delay_s = 1.0 + each.node_id / 5
            elif condition == "distant":
                world.simulation.network.slow(each.name, machine.name, 0.2)
                world.simulation.network.slow(machine.name, each.name, 0.2)
        if condition == "one stall":
            machine.sync_delay_s = 2
            asyncio.get_running_loop().call_later(1, setattr, machine, "sync_delay_s", 0)
        load = [saturate(other)] if condition == "saturated" else []
        await asyncio.gather(world.write_for(15), *load)
        assert (world.record, world.marked) == (before, set())

    world.play(scenario)


def test_nothing_new_is_proposed_before_the_upgrade_is_final():
    world = World()

    async def scenario(controller, slow, other):
        await world.place(other, slow, controller)
        world.machines[slow].sync_delay_s = 0.3
        world.partition(slow, other)
        await world.write_for(15)
        assert (world.record.in_sync, world.marked) == ((other, controller), set())

    with two_releases(Feature.PARTIAL_FAILURES.level - 1):
        world.play(scenario)
