"""No copy of a compacted log keeps an old value, and misses its tombstone."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster
from streambus_broker.backup.upload import Uploader
from streambus_broker.log import cleaner
from streambus_broker.log.compaction import CompactionExtent
from streambus_broker.log.keys import batch_key
from streambus_broker.partitions.compaction_marks import compact_to
from streambus_broker.partitions.fetch_sessions import FetchSessions
from streambus_broker.scrubbing.repair import NotRepairedError, Repairer
from streambus_broker.testing import SimulatedBucket
from streambus_client import TopicPartition
from streambus_protocol import BackupEndsRequest
from streambus_storage import Damage
from tests.cluster.backup.test_backup_faults import create_on
from tests.cluster.disks.test_repair import broker_of
from tests.cluster.disks.test_repair_compacted import log_of, offsets
from tests.cluster.replication.test_compaction_marks import expect, run
from tests.links.sites import COMPACTED, TOPIC, Site
from tests.support.simulated_backups import URL, planned


async def compact_leader(site, extent):
    """Have broker 1 compact now, as for a mark that it created before the copy began."""

    async def compact():
        node = broker_of(site, 1).node
        compact_to(node, node.find_replica(TOPIC, 0), extent)

    await site.machines[1].process.start(compact)


def test_a_follower_starts_over_if_a_tombstone_is_removed_while_its_fetch_waits():
    async def story(site):
        await create_on(site, TOPIC, 1, 2, 3)
        await site.admin.alter_topic(TOPIC, config=COMPACTED)
        await site.admin.alter_cluster({"replication_throttle_bytes_per_s": "10KiB"})
        await site.write(b"old", key=b"deleted")
        await expect(site, [0], 1)
        site.kill(3)
        await site.write(site.random.randbytes(900_000), key=b"uses up the throttle")
        await site.write(None, key=b"deleted")
        await site.write(b"last", key=b"other")
        site.start(3)
        await asyncio.sleep(10)
        assert log_of(broker_of(site, 3)).next_offset == 2

        await compact_leader(site, CompactionExtent(3, 3))
        await asyncio.sleep(3)
        assert offsets(broker_of(site, 1)) == [1, 3]
        await site.admin.alter_cluster({"replication_throttle_bytes_per_s": None})
        await asyncio.sleep(10)
        await expect(site, [1, 3], 4)

    run(story)


@pytest.mark.parametrize("removed", ["before_the_report", "after_the_report", "before_a_lost_one"])
def test_backup_notices_a_tombstone_that_is_removed_just_before_an_upload(removed, monkeypatch):
    place = Repository(URL, bucket := SimulatedBucket(Random(0)), None)
    old = Site(0, brokers=1, bucket=bucket, retention_check_ms=100, backup_compaction_lag_ms=1000)
    new = Site(1, brokers=1)
    collect = Uploader._collect_batches

    async def remove_tombstones():  # as when delete_retention_ms ends now
        node = broker_of(old, 1).node
        replica = node.find_replica(TOPIC, 0)
        compact_to(node, replica, CompactionExtent(3, 2))
        while replica.stored.log.compaction.forgotten_to < 2:
            await asyncio.sleep(0.001)

    async def collect_after_removal(self, spans, *args):
        if any(each.partition_id == log_of(broker_of(old, 1)).partition_id for each in spans):
            await remove_tombstones()
            if removed == "before_a_lost_one":
                await self.report_end_offsets(BackupEndsRequest(1, self._token))
        return await collect(self, spans, *args)

    async def live():
        async with old.connected():
            await old.admin.start_backup(URL)
            await old.admin.create_topic(TOPIC, partitions=1, config=COMPACTED)
            await old.write(b"deleted")
            await asyncio.sleep(10)
            await old.admin.stop_backup()
            await old.write(None)
            await old.write(b"kept", key=b"other")
            await asyncio.sleep(10)
            assert offsets(broker_of(old, 1)) == [1, 2]
            if removed == "before_the_report":
                await old.machines[1].process.start(remove_tombstones)
            else:
                monkeypatch.setattr(Uploader, "_collect_batches", collect_after_removal)
            await old.admin.start_backup(URL)
            await asyncio.sleep(30)
            assert await old.values() == [b"kept"]
            assert (await old.admin.backup_status()).problem is None

    async def restore():
        async with new.connected():
            plan = await planned(place, NEWEST_MS)
            await restore_cluster(place, plan, new.admin, new.importer, lambda _: None)
            return await new.values()

    old.run(live, limit_s=600)
    assert new.run(restore) == [b"kept"]


def test_repair_on_a_lagging_follower_keeps_no_value_without_its_tombstone():
    async def story(site):
        await create_on(site, TOPIC, 1, 2, 3)
        await site.admin.alter_cluster({"replication_throttle_bytes_per_s": "10KiB"})
        await site.write(b"old", None, key=b"deleted")
        await expect(site, [0, 1], 2)
        site.kill(3)
        await site.write(site.random.randbytes(900_000), key=b"uses up the throttle")
        await site.write(b"last", key=b"other")
        await site.admin.alter_topic(TOPIC, config=COMPACTED)
        await asyncio.sleep(3)

        await compact_leader(site, CompactionExtent(4, 2))
        site.start(3)
        await asyncio.sleep(10)
        follower = broker_of(site, 3)
        assert (offsets(broker_of(site, 1)), offsets(follower)) == ([2, 3], [0, 1, 2])

        async def repair():  # the block with the tombstone is damaged
            number = log_of(follower).partition_id
            damage = Damage("table", 0, batch_key(number, 1), batch_key(number, 2), "checksum")
            await Repairer(follower.node, follower.quorum.transport.link).repair(damage)

        with suppress(NotRepairedError):
            await site.machines[3].process.start(repair)
        await site.admin.alter_cluster({"replication_throttle_bytes_per_s": None})
        await asyncio.sleep(10)
        await expect(site, [2, 3], 4)

    run(story)


def test_a_new_replica_copies_no_removed_value_from_the_tail_cache(monkeypatch):
    """The copy begins after `cleaned_to` has moved, while the cleaner is still running."""
    save, held = cleaner._save_progress, [True]

    def stalled(tree, log):  # as in a write stall
        while held:
            yield cleaner.wait_for_flush
        yield from save(tree, log)

    monkeypatch.setattr(cleaner, "_save_progress", stalled)

    async def story(site):
        await create_on(site, TOPIC, 1, 2)
        await site.admin.alter_cluster({"replication_throttle_bytes_per_s": "10KiB"})
        await site.write(b"old", key=b"deleted")
        await site.write(site.random.randbytes(900_000), key=b"uses up the throttle")
        await site.write(None, key=b"deleted")
        await site.write(b"last", key=b"other")
        await site.admin.alter_topic(TOPIC, config=COMPACTED)
        await asyncio.sleep(2)
        assert offsets(broker_of(site, 1)) == [1, 2, 3]
        await site.admin.reassign({TopicPartition(TOPIC, 0): (1, 2, 3)})
        await asyncio.sleep(5)
        assert log_of(broker_of(site, 3)).next_offset in (1, 2)
        held.clear()
        site.kill(3)
        await asyncio.sleep(2)

        await compact_leader(site, CompactionExtent(4, 3))
        await asyncio.sleep(3)
        await site.admin.alter_cluster({"replication_throttle_bytes_per_s": None})
        site.start(3)
        await asyncio.sleep(10)
        await expect(site, [1, 3], 4)

    run(story)


def test_an_unproven_follower_starts_over_if_a_tombstone_is_removed_while_it_waits(monkeypatch):
    read, waiting = FetchSessions._read_in_turn, set()

    def read_others(self, session, partition_ids, *args):  # as if other partitions filled responses
        others = [each for each in partition_ids if (session.broker_id, each) not in waiting]
        return read(self, session, others, *args)

    monkeypatch.setattr(FetchSessions, "_read_in_turn", read_others)

    async def story(site):
        await create_on(site, TOPIC, 1, 2, 3)
        await site.admin.alter_topic(TOPIC, config={"min_insync_replicas": 3})
        await site.write(b"old", None, key=b"deleted")
        await site.write(b"last", key=b"other")
        await expect(site, [0, 1, 2], 3)
        leader = broker_of(site, 1).node
        waiting.add((3, log_of(broker_of(site, 1)).partition_id))

        async def lose_the_end():  # as on a disk that ignores syncs
            broker_of(site, 3).node.find_replica(TOPIC, 0).stored.truncate(1)

        await site.machines[3].process.start(lose_the_end)
        site.kill(3)
        site.start(3)
        await asyncio.sleep(10)
        replica = leader.find_replica(TOPIC, 0)
        assert 3 in replica.leading.unproven
        assert replica.leading.followers[3].fetch_offset == 1

        await compact_leader(site, CompactionExtent(3, 2))
        await asyncio.sleep(3)
        assert offsets(broker_of(site, 1)) == [2]
        waiting.clear()
        await asyncio.sleep(10)
        await expect(site, [2], 3)

    run(story)
