"""The recoveries of the matrix, in the simulator.

Everything before `checkpoint` survives. Later writes are at risk, and `recover` returns the cluster
that serves afterwards.
"""

import asyncio

from streambus_broker.backup.reader import read_planner
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster
from streambus_broker.log.keys import partition_of
from streambus_client import TopicPartition
from streambus_protocol import COORDINATION_PARTITIONS, COORDINATION_TOPIC
from streambus_storage import Options, repair
from streambus_storage.testing import SimulatedFileSystem, SimulatedScheduler
from tests.links.sites import LINK, TOPIC, Site
from tests.remote.sites import TieredSite

URL = "s3://bucket/prod"
CREDITS = "credits"
AT_RISK = [b"at risk %d" % number for number in range(3)]


def node_of(site, broker_id=1):
    return site.machines[broker_id].broker.node


class Recovery:
    brokers = 3
    loses_records = False
    is_new_cluster = False

    def __init__(self, seed=0, *, tiered=False):
        self.tiered = tiered
        self.site = (TieredSite if tiered else Site)(seed=seed, brokers=self.brokers)
        self.spare = Site(brokers=1, beside=self.site) if self.is_new_cluster else None

    async def prepare(self):
        pass

    async def checkpoint(self):
        pass

    async def place(self, topic, replicas):
        count = COORDINATION_PARTITIONS if topic == COORDINATION_TOPIC else 1
        await self.site.admin.reassign({TopicPartition(topic, n): replicas for n in range(count)})
        await asyncio.sleep(2)
        await self.site.admin.elect_leaders()

    async def restart_as_leader(self, broker_id):
        """Start the recovered broker as the leader, so that the checks read its copy."""
        self.site.start(broker_id)
        await self.site.ready()
        await asyncio.sleep(5)
        await self.site.admin.elect_leaders()
        await asyncio.sleep(1)
        assert node_of(self.site).state.partition(TOPIC, 0).leader == broker_id
        return self.site


class Restore(Recovery):
    """To an earlier moment than the backup's newest."""

    brokers = 1
    loses_records = is_new_cluster = True

    async def prepare(self):
        await self.site.admin.start_backup(URL)

    async def checkpoint(self):
        await asyncio.sleep(12)
        self.moment_ms = (await self.site.admin.backup_status()).last_ms

    async def recover(self):
        await asyncio.sleep(12)
        self.site.kill(1)
        bucket = self.site.backups if self.tiered else self.site.bucket
        place, new = Repository(URL, bucket, None), self.spare
        plan = (await read_planner(place, self.moment_ms)).plan()
        await restore_cluster(place, plan, new.admin, new.importer, lambda _: None)
        return new


class ForcedPromotion(Recovery):
    atomic = False
    brokers = 1
    loses_records = is_new_cluster = True

    async def checkpoint(self):
        await self.spare.admin.create_link(
            LINK, self.site.address, topics=[TOPIC, CREDITS], atomic=self.atomic
        )
        await self.spare.caught_up()
        await asyncio.sleep(3)
        await self.spare.disconnect(self.site)

    async def recover(self):
        self.site.kill(1)
        await self.spare.admin.promote_link(LINK, now=True)
        return self.spare


class AtomicPromotion(ForcedPromotion):
    atomic = True


class UncleanElection(Recovery):
    """Broker 3 falls behind, and is elected while broker 2 is down. Then broker 2 returns."""

    loses_records = True
    complete = (2,)

    async def prepare(self):
        await self.place(TOPIC, (2, 3))
        await self.site.admin.alter_topic(TOPIC, config={"min_insync_replicas": "1"})

    async def checkpoint(self):
        self.site.kill(3)
        await asyncio.sleep(3)

    async def go_offline(self):
        for each in self.complete:
            self.site.kill(each)
        self.site.start(3)
        await asyncio.sleep(5)

    async def elect(self):
        assert (await self.site.admin.elect_leaders(unclean=True)).warnings
        for each in self.complete:
            self.site.start(each)
        await self.site.ready()
        return self.site

    async def recover(self):
        await self.go_offline()
        return await self.elect()


class UncleanCoordinator(UncleanElection):
    loses_records = False
    brokers, complete = 5, (2, 4)

    async def prepare(self):
        await self.place(COORDINATION_TOPIC, (2, 4, 3))
        for topic in (TOPIC, CREDITS):
            await self.place(topic, (1, 5))


class Replacement(Recovery):
    """The leader loses its disk."""

    async def prepare(self):
        await self.place(TOPIC, tuple(self.site.machines))

    async def recover(self):
        self.site.kill(1)
        self.damage(self.site.machines[1])
        return await self.restart_as_leader(1)

    def damage(self, machine):
        machine.disk = SimulatedFileSystem()


class Repair(Replacement):
    """The leader's write-ahead log is damaged in the middle."""

    tree, marker = "/broker/data", AT_RISK[0]

    def damage(self, machine):
        disk = machine.disk
        self.corrupt(disk, [each for each in disk.files() if each.startswith(self.tree)])
        partitioner = partition_of if self.tree.endswith("data") else None
        options = Options(
            file_system=disk, scheduler=SimulatedScheduler(0), key_partitioner=partitioner
        )
        assert not repair(self.tree, options)

    def corrupt(self, disk, paths):
        [path] = [each for each in paths if self.marker in disk.content(each)]
        content = disk.content(path).replace(self.marker, bytes(len(self.marker)))
        disk.unlink(path)
        file = disk.create(path)
        file.append(content)
        file.sync()
        file.close()


class RepairOfManifest(Repair):
    def corrupt(self, disk, paths):
        [path] = [each for each in paths if "manifest" in each.lower()]
        disk.unlink(path)


class LoneRepair(Repair):
    """The only broker loses the last records of a topic, but not the commits that refer to them."""

    brokers = 1
    loses_records = True
    marker = b"at risk"


class LoneRepairOfManifest(RepairOfManifest):
    brokers = 1


class LoneRepairOfMetadataManifest(LoneRepairOfManifest):
    tree = "/broker/meta"


RECOVERIES = [
    Restore,
    ForcedPromotion,
    AtomicPromotion,
    UncleanElection,
    UncleanCoordinator,
    Repair,
    RepairOfManifest,
    LoneRepair,
    LoneRepairOfManifest,
    LoneRepairOfMetadataManifest,
    Replacement,
]
