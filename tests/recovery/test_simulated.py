"""Clusters that lose their majority, and are recovered, under virtual time."""

import asyncio
from random import Random

import pytest

from streambus_broker.broker import Broker
from streambus_broker.config import BrokerConfig
from streambus_broker.controller.commands import ChangeSchemas
from streambus_broker.controller.schemas import SchemaRecord
from streambus_broker.errors import DataDirectoryError, RecoveryError
from streambus_broker.quorum.identity import load_identity, mark_corrupt
from streambus_broker.recovery.plan import make_plan
from streambus_broker.recovery.rewrite import rewrite
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_storage.testing import SimulatedFileSystem
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.cluster.losses import restore_tree
from tests.recovery.support import recover_disks, survivor_on


class Site(ScriptedCluster):
    def __init__(self, voters=3, joined=0):
        super().__init__(1, fault_free_shape(voters, joined))
        self.host = self.hosts.hosts

    def client(self, kind, *arguments, **options):
        return kind(self.hosts.bootstrap, *arguments, random=self.simulation.random, **options)

    def play(self, script):
        async def prepared():
            await self.ready()
            await script()

        self.run(prepared)

    async def create(self, topic, *replicas):
        async with self.client(AsyncAdmin) as admin:
            await admin.create_topic(topic, partitions=1, replication_factor=len(replicas))
            await admin.reassign({(topic, 0): replicas})
        await asyncio.sleep(2)
        await self.write(topic, b"a")

    async def write(self, topic, value):
        async with self.client(AsyncProducer) as producer:
            await producer.send(topic, value)

    async def read(self, topic, **options):
        found = b""
        async with self.client(AsyncConsumer, topic, start="earliest", **options) as consumer:
            while records := await consumer.poll(timeout=2):
                found += b"".join(each.value for each in records)
        return found

    async def commit(self, group, topic, offset):
        async with self.client(AsyncAdmin) as admin:
            await admin.reset_group(group, {(topic, 0): offset})

    def kill(self, *node_ids):
        for each in node_ids or self.host:
            if self.host[each].alive:
                self.hosts.kill(self.host[each], power_loss=False)

    async def start(self, *node_ids):
        for each in node_ids:
            self.hosts.start(self.host[each])
        await self.until(lambda: all(map(self.has_session, node_ids)), "registered")

    async def recover(self, *node_ids):
        self.kill()
        disks = (self.host[each].disk for each in node_ids)
        report = recover_disks(*disks, clock_ms=self.simulation.wall_clock_ms)
        await self.start(*node_ids)
        return report


def statuses(report):
    return {one["topic"]: one["status"] for one in report["partitions"] if one["topic"][0] != "_"}


@pytest.mark.parametrize("joins", [False, True], ids=["old voters", "join"])
def test_one_survivor_serves_and_grows_back_to_three(joins):
    site = Site()

    @site.play
    async def _():
        await site.create("t", 1, 2, 3)
        await site.commit("g", "t", 1)
        report = await site.recover(2)
        assert (statuses(report), report["removed_brokers"]) == ({"t": "in_sync"}, [1, 3])
        await site.write("t", b"b")
        for each in (1, 3):
            site.host[each].disk, site.host[each].joins = SimulatedFileSystem(), joins
        await site.start(1, 3)
        await asyncio.sleep(15)
        site.kill(2)
        await site.write("t", b"c")
        assert await site.read("t", group="g") == b"bc"
        assert ".r2-" in (await site.recover(3))["cluster_id"]
        assert await site.read("t") == b"abc"


def test_two_of_five_use_the_newest_metadata_and_the_best_log_of_each_partition():
    site = Site(5)

    @site.play
    async def _():
        await site.create("both", 1, 2, 3)
        await site.create("behind", 1, 3, 4)
        await site.create("gone", 3, 4, 5)
        site.kill(1)
        await site.write("both", b"b")
        await site.write("behind", b"b")
        await site.create("late", 2, 3, 4)
        report = await site.recover(1, 2)
        assert (report["metadata"]["broker"], report["voters"]) == (2, [1, 2])
        assert statuses(report) == {
            "both": "complete",
            "behind": "possibly_behind",
            "gone": "no_surviving_replica",
            "late": "in_sync",
        }
        for topic, kept in {"both": b"ab", "behind": b"a", "gone": b"", "late": b"a"}.items():
            await site.write(topic, b"z")
            assert await site.read(topic) == kept + b"z"


@pytest.mark.parametrize("survivors", [(4,), (4, 5, 6, 7)])
def test_learners_alone_become_a_cluster(survivors):
    site = Site(3, len(survivors))

    @site.play
    async def _():
        await site.create("t", 1, 2, survivors[-1])
        report = await site.recover(*survivors)
        assert (report["voters"], report["learners"]) == ([*survivors[:3]], [*survivors[3:]])
        await site.write("t", b"b")
        assert await site.read("t") == b"ab"


def test_ids_and_epochs_that_the_lost_brokers_issued_are_not_reused():
    site = Site()

    async def issue(node_id):
        await site.create("new", node_id)
        node = site.host[node_id].node
        known = node.state.schemas
        schema = SchemaRecord(known.next_id, "AVRO", b"digest", '"int"')
        quorum = site.host[node_id].broker.quorum
        await quorum.propose(ChangeSchemas(known.revision, (schema,), {}, known.next_id + 1))
        old, new = node.state.partition("t", 0), node.state.partition("new", 0)
        [(producer_id, *_)] = node.logs["new", 0].producers.last_batches()
        return old.leader_epoch, new.leader_epoch, new.partition_id, producer_id, schema.schema_id

    @site.play
    async def _():
        await site.create("t", 1, 2, 3)
        site.kill(3)
        for each in (1, 2, 1):
            site.kill(each)
            await site.start(each)
        await site.until(lambda: 3 not in site.host[1].node.state.live_brokers, "fenced")
        lost = await issue(1)
        await site.recover(3)
        assert all(new > old for new, old in zip(await issue(3), lost, strict=True))


def test_a_group_beyond_the_surviving_end_skips_no_new_record():
    site = Site()

    @site.play
    async def _():
        await site.create("t", 1, 2)
        await site.commit("g", "t", 1)
        report = await site.recover(3)
        assert report["rewound_offsets"] == [
            {"group": "g", "topic": "t", "partition": 0, "from": 1, "to": 0}
        ]
        await site.write("t", b"b")
        assert await site.read("t", group="g") == b"b"
        state = site.host[3].node.state
        record = state.partition("t", 0)
        assert state.truncations == {record.partition_id: ((record.leader_epoch, 0),)}


@pytest.mark.parametrize("coordinator_survives", [True, False])
def test_committed_transactions_stay_and_open_ones_are_aborted(coordinator_survives):
    site = Site()

    async def transact():
        async with site.client(AsyncProducer, batch_bytes_max=100) as producer:
            async with producer.transaction() as transaction:
                await transaction.send("t", b"b")
            async with producer.transaction() as transaction:
                await transaction.send("t", bytes(200))
                await asyncio.sleep(100)

    @site.play
    async def _():
        await site.create("t", 1, 2, 3)
        await site.commit("g", "t", 0)
        if not coordinator_survives:
            async with site.client(AsyncAdmin) as admin:
                count = len(site.host[1].node.state.topics["__coordination"].partitions)
                await admin.alter_cluster({"default_replication_factor": 2})
                await admin.reassign({("__coordination", each): (1, 2) for each in range(count)})
        program = site.simulation.process("program", "10.0.0.101")
        program.start(transact)
        await site.until(lambda: site.host[3].node.logs["t", 0].next_offset == 4, "written")
        program.kill(power_loss=True)
        report = await site.recover(3)
        assert len(report["aborted_transactions"]) == coordinator_survives
        assert ("committed transaction" in str(report["warnings"])) != coordinator_survives
        await site.write("t", b"c")
        await asyncio.sleep(0 if coordinator_survives else 15)
        assert await site.read("t") == b"abc"


def test_lost_brokers_that_return_stop_and_keep_their_records():
    site = Site()

    async def serve(host):
        voters = site.host[3].broker.config.voters
        config = BrokerConfig(
            data_dir="/broker", listen=f"{host.name}:9092", http="off", insecure=True,
            node_id=host.node_id, voters=voters,
        )  # fmt: skip
        async with Broker(config, doors=host.doors(Random(host.node_id), 0.002)) as broker:
            await broker.failed.wait()
        return broker.failure

    @site.play
    async def _():
        await site.create("t", 1, 2, 3)
        site.kill(3)
        await site.write("t", b"b")
        await site.recover(3)
        await site.write("t", b"c")
        returned = [host.begin("returned").start(serve, host) for host in site.hosts.all[:2]]
        for failure in await asyncio.gather(*returned):
            assert isinstance(failure, DataDirectoryError)
            assert "`streambus recover` has replaced" in str(failure)
        assert await site.read("t") == b"ac"
        site.kill()
        await site.start(1, 2)
        assert await site.read("t") == b"ab"


def test_a_damaged_and_repaired_survivor_leads():
    site = Site()

    @site.play
    async def _():
        await site.create("t", 1, 2, 3)
        mark_corrupt(site.host[1].broker.meta_tree, "a checksum is wrong")
        site.host[1].disk.create("/broker/data/000001.sst.damaged").close()
        assert statuses(await site.recover(1)) == {"t": "possibly_behind"}
        await site.write("t", b"b")
        assert await site.read("t") == b"ab"


def test_records_of_a_topic_that_the_metadata_has_lost_stay_on_disk():
    site = Site()

    @site.play
    async def _():
        earlier = site.host[1].disk.process_kill()
        await site.create("forgotten", 1, 2, 3)
        site.kill()
        restore_tree(site.host[1].disk, earlier, "/broker/meta/")
        lost, unreadable = (await site.recover(1))["warnings"]
        assert "are lost" in lost
        assert unreadable.startswith("1 partitions")
        await site.create("forgotten", 1)
        await asyncio.sleep(10)
        assert await site.read("forgotten") == b"a"
        assert len(site.host[1].node.store.partition_ids()) == 2


def test_a_broker_that_ran_after_the_survey_is_not_rewritten():
    site = Site()

    @site.play
    async def _():
        site.kill(1)
        survivor = survivor_on(site.host[1].disk)
        await site.start(1)
        with pytest.raises(DataDirectoryError, match="is in use"):
            survivor_on(site.host[1].disk)
        site.kill(1)
        stale = survivor_on(site.host[1].disk)._replace(survey=survivor.survey)
        with pytest.raises(RecoveryError, match="has changed"):
            rewrite(make_plan([stale.survey]), [stale])
        await site.start(1)


def test_recovery_can_be_rerun_after_a_power_cut_at_any_write():
    site, cuts = Site(), []

    @site.play
    async def _():
        await site.create("t", 1, 2)
        await site.commit("g", "t", 1)
        site.kill()

    def contents(disk):
        directory = survivor_on(disk).directory
        with directory.reading("meta") as meta, directory.reading("data") as data:
            load_identity(meta, data, "/broker", 3, Random(0))
            return list(meta.scan()), list(data.scan((1).to_bytes(8)))

    disk = site.host[3].disk.power_cut(Random(0), "keep")
    before = contents(disk)

    def cut(call):
        if call.kind.startswith(("append", "sync", "rename")):
            cuts.append(disk.power_cut(Random(call.number)))

    disk.on_call = cut
    report = recover_disks(disk)
    disk.on_call = None
    after, interrupted = contents(disk), 0
    for each in [*cuts, disk]:
        if survivor_on(each).interrupted:
            interrupted += 1
            with pytest.raises(DataDirectoryError, match="interrupted recovery"):
                contents(each)
        else:
            assert contents(each) in (before, after)
        assert recover_disks(each) == report
        assert contents(each) == after
    assert interrupted > 1
