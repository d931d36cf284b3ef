"""No recovery makes a queue skip a job, or run one early."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from streambus_broker.backup.reader import read_planner
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_topics
from streambus_broker.coordinators import shard
from streambus_protocol import COORDINATION_TOPIC, AlterSettingsRequest, coordination_partition
from tests.links.sites import TOPIC, two_sites
from tests.queues.raw import DAY_MS, REJECT, RELEASE, World, offsets, simulate, simulated
from tests.queues.sites import QUEUE, create_queue, first_attempts, send_delayed, work
from tests.recovery.recoveries import (
    AT_RISK,
    CREDITS,
    RECOVERIES,
    URL,
    ForcedPromotion,
    UncleanCoordinator,
    UncleanElection,
)
from tests.recovery.support import recover_disks

NEW = [b"new %d" % number for number in range(10)]


class LostMajority(UncleanElection):
    """`streambus recover` on a broker with the newest queue state, but not the newest jobs."""

    async def prepare(self):
        await super().prepare()
        await self.place(COORDINATION_TOPIC, (1, 2, 3))

    async def recover(self):
        site = self.site
        site.kill(1)
        site.kill(2)
        disks = site.machines[1].disk, site.machines[3].disk
        [rewound] = recover_disks(*disks, clock_ms=site.simulation.wall_clock_ms)["rewound_offsets"]
        assert (rewound["group"], rewound["from"] - rewound["to"]) == (QUEUE, len(AT_RISK))
        del site.machines[2]
        site.start(1)
        site.start(3)
        await site.ready()
        await self.stack.enter_async_context(site.connected())  # the cluster has a new id
        return site


def run(recovery, story):
    async def program():
        async with AsyncExitStack() as recovery.stack:
            for site in filter(None, (recovery.site, recovery.spare)):
                await recovery.stack.enter_async_context(site.connected())
            await create_queue(recovery.site, dead_letters=CREDITS)
            await recovery.prepare()
            await story(recovery.site)

    recovery.site.run(program, limit_s=600)


@pytest.mark.parametrize("kind", [*RECOVERIES, LostMajority], ids=lambda each: each.__name__)
def test_queue_continues_after_recovery(kind):
    recovery = kind()

    async def story(site):
        await site.write(b"accepted")
        await work(site)
        await site.write(b"dead")
        await work(site, REJECT)
        await site.write(b"retried")
        await work(site, RELEASE, 60_000)
        due_s = await send_delayed(site, b"delayed", 60)
        await asyncio.sleep(2)
        await recovery.checkpoint()
        await site.write(*AT_RISK)
        await work(site, RELEASE, 50_000)  # new records must not inherit this state
        site = await recovery.recover()
        await site.write(*NEW)
        early = await work(site)
        assert site.now_s < due_s
        late = await work(site, at_s=due_s + 15)
        assert set(first_attempts(*NEW)) <= set(early)
        assert (b"delayed", 1) in late
        if isinstance(recovery, ForcedPromotion):
            assert (b"retried", 1) in early
        else:
            assert (b"retried", 2) in late
        assert sorted(value for value, _ in early + late) == sorted((await site.values())[2:])
        assert await site.values(CREDITS) == [b"dead"]
        settings = (await site.admin.describe_queue(QUEUE)).settings
        assert (int(settings["attempts_max"]), settings["dead_letter_topic"]) == (7, CREDITS)

    run(recovery, story)


def test_idle_leader_notices_that_its_last_change_is_lost():
    """Its periodic check must not store the lost change's cursor without the pages."""
    recovery = UncleanCoordinator()

    async def story(site):
        await asyncio.sleep(6)
        await recovery.checkpoint()
        await site.write(b"job")
        await asyncio.sleep(3)
        await recovery.recover()
        await asyncio.sleep(12)
        site.kill(1)
        site.start(1)
        await site.ready()
        await asyncio.sleep(5)
        assert await work(site) == first_attempts(b"job")

    run(recovery, story)


@two_sites()
async def test_restored_topic_keeps_the_default_for_delays(old, new):
    request = AlterSettingsRequest("broker", "", {"default_delay_ms_max": str(DAY_MS)}, False)
    await World(old, old.admin).ask(1, request)
    await old.admin.create_topic(TOPIC, partitions=1)
    await old.admin.start_backup(URL)
    due_s = await send_delayed(old, b"delayed", 30)
    await old.write(b"plain")
    await asyncio.sleep(12)
    place = Repository(URL, old.bucket, None)
    plan = (await read_planner(place, (await old.admin.backup_status()).last_ms)).plan()
    await restore_topics(place, plan, new.admin, new.importer, {TOPIC: TOPIC}, lambda _: None)
    await create_queue(new, delay_ms_max=None)
    assert await work(new) == first_attempts(b"plain")
    assert await work(new, at_s=due_s + 1) == first_attempts(b"delayed")


@simulated()
async def test_recreated_topic_inherits_no_state(world):
    member = await world.create(auto_offset_reset="latest")
    await world.send(5)
    assert len(await member.drain(RELEASE, DAY_MS)) == 5
    await world.admin.delete_topic("jobs")
    await world.admin.create_topic("jobs")
    await asyncio.sleep(2)
    await world.send(3)
    jobs = await (await world.member()).fetch()
    assert [job[:2] for job in jobs] == [(0, 1), (1, 1), (2, 1)]


@simulated(brokers=1)
async def test_full_disk_delays_acknowledgements_and_loses_none(world):
    member, disk = await world.create(), world.cluster.machines[1].disk
    await world.send(2000)
    jobs = await member.fetch()
    while True:  # until the broker's reserve is used up
        disk.capacity_bytes = min(disk.capacity_bytes or disk.used_bytes, disk.used_bytes)
        acknowledging = asyncio.ensure_future(member.ack([jobs.pop()]))
        if (await asyncio.wait([acknowledging], timeout=2))[1]:
            break
    assert "cannot be stored" in (await world.status()).problem
    disk.capacity_bytes = None
    await acknowledging
    assert await (await world.restart()).drain() == offsets(jobs)


def test_pages_survive_compaction_of_the_coordination_log(monkeypatch):
    monkeypatch.setattr(shard, "REFRESH_BYTES_MIN", 3000)

    async def scenario(world):
        member, due_ms = await world.create(), world.now_ms + 100_000
        await world.send(4096, due_ms=lambda n: 0 if n % 1000 else due_ms)
        await member.ack(await member.fetch(1), RELEASE, 100_000)
        await member.drain()
        node = world.cluster.machines[1].broker.node
        log = node.logs[COORDINATION_TOPIC, coordination_partition(world.group)]
        written = log.next_offset
        while log.local_start_offset < written:
            await world.send(1)
            await member.drain()
        member = await world.restart()
        assert not await member.fetch()
        await asyncio.sleep(100)
        attempts = dict(job[:2] for job in await member.fetch())
        assert attempts == {1: 2} | dict.fromkeys(range(0, 4096, 1000), 1)

    simulate(scenario, brokers=1)
