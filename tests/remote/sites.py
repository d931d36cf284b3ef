"""Two simulated clusters, each with a store of its own for tiered storage."""

import asyncio
from dataclasses import replace

from streambus_broker.testing import SimulatedBucket
from streambus_client import TopicPartition
from tests.links.sites import TOPIC, Site
from tests.remote.support import SETTINGS, TIERED, URL, logs, start_tiering, until, until_remote

DISK_FREE_BYTES_MIN = 1 << 30
WHERE = TopicPartition(TOPIC, 0)


def numbered(start, stop):
    """Values of which about three fill a segment."""
    return [b"%01200d" % number for number in range(start, stop)]


class TieredSite(Site):
    """A site whose backup goes to ``backups``, and whose tier is in ``bucket``."""

    def __init__(self, **options):
        super().__init__(
            **SETTINGS, tier_cache_bytes=1, disk_free_bytes_min=DISK_FREE_BYTES_MIN, **options
        )
        self.backups = SimulatedBucket(self.random)
        for machine in self.machines.values():
            machine.doors = self._with_backups(machine.doors)

    def _with_backups(self, build):
        def store_at(url):
            return self.bucket if url == URL else self.backups

        return lambda *args, **options: replace(build(*args, **options), object_store=store_at)

    @property
    def log(self):
        return next(each for each in logs(self, TOPIC) if each.leads)

    async def offload(self, offset=None):
        await self.admin.alter_topic(TOPIC, config=TIERED)
        await until_remote(self, TOPIC, self.log.next_offset if offset is None else offset)

    async def rebuild(self):
        """Move the partition to a broker that never had its remote records, nor their epochs."""
        [before] = (await self.admin.describe_topic(TOPIC)).partitions
        target = min(self.machines.keys() - set(before.replicas))
        await self.admin.reassign({WHERE: (target,)})
        node = self.machines[target].broker.node
        await until(lambda: logs(self, TOPIC) == [node.logs.get(WHERE)])
        await asyncio.sleep(1)


def tiered_sites(east_brokers=1):
    """Make a test of a coroutine function that takes two sites."""

    def decorate(story):
        def test():
            east = TieredSite(seed=0, brokers=east_brokers)
            west = TieredSite(brokers=1, beside=east)

            async def program():
                async with east.connected(), west.connected():
                    await start_tiering(east)
                    await start_tiering(west)
                    await story(east, west)

            east.run(program, limit_s=3000)

        return test

    return decorate


async def fill(site, count=10):
    """Create a topic whose records are all remote, with an aborted one in the middle."""
    await site.admin.create_topic(TOPIC, partitions=1, replication_factor=1)
    await site.write(*numbered(0, count // 2))
    async with site.aborted(b"aborted"):
        await site.write(*numbered(count // 2, count))
    await until(lambda: site.log.stable_offset == count + 2)
    await site.offload()
