"""A queue on the simulated sites of the link and recovery tests."""

import asyncio
from contextlib import asynccontextmanager, closing

from streambus_broker.network.peers import connect
from streambus_client import AsyncProducer, Retry
from tests.links.sites import TOPIC
from tests.queues.raw import ACCEPT, DAY_MS, Member

QUEUE = "mail"


async def create_queue(site, **options):
    await site.admin.create_topic(TOPIC, partitions=1, if_not_exists=True)
    options = {"retry": Retry(7), "delay_ms_max": DAY_MS} | options
    await site.admin.create_queue(QUEUE, TOPIC, **options)


async def send_delayed(site, value, delay_s):
    """Return the due time, on the clock of ``site.now_s``."""
    due_s = site.now_s + delay_s
    async with AsyncProducer(site.address, now_ms=site.simulation.wall_clock_ms) as producer:
        await producer.send(TOPIC, value, delay_ms=delay_s * 1000)
    return due_s


@asynccontextmanager
async def member_of(site):
    await site.admin.describe_queue(QUEUE)
    leader = (await site.admin.describe_topic(TOPIC)).partitions[0].leader
    link = await connect(
        site.machines[leader].name, 9092, cluster_id=None, expect=None, timeout_s=5
    )
    with closing(link):
        yield Member(link, QUEUE, TOPIC)


async def work(site, kind=ACCEPT, delay_ms=-1, at_s=0):
    """Acknowledge each available job; return their values and attempts."""
    await asyncio.sleep(at_s - site.now_s)
    done = []
    async with member_of(site) as member:
        while jobs := await member.fetch():
            await member.ack(jobs, kind, delay_ms)
            done += [(job.value, job.attempt) for job in jobs]
        assert not member.errors
    return sorted(done)


def first_attempts(*values):
    return sorted((value, 1) for value in values)
