"""Producers, transactions and lost records across failovers; copies; rebuilds."""

import asyncio
import contextlib
import json

import pytest

from streambus_broker.objects.sealing import ObjectBuilder, decode_object
from streambus_broker.partitions.follower import TruncateFully
from streambus_client import AsyncAdmin
from streambus_client.errors import BrokerError
from streambus_protocol import ErrorCode, ProducerStamp, encode_batch, read_batch_header
from tests.links.sites import TOPIC, AbortError, send_now
from tests.recovery.recoveries import UncleanElection
from tests.recovery.test_tiered import KEEP_LOCAL, NEW, OLD, begin, leave_broker_3_behind
from tests.remote.reading import append, leader, move
from tests.remote.sites import numbered
from tests.remote.support import URL, tiered_cluster, until
from tests.remote.test_jobs import PASSES_S, Site, simulated
from tests.support.slices import full_only

RETRIED = encode_batch([b"retried"], base_timestamp_ms=-1, producer=ProducerStamp(10**6, 0, 0))


def offset_of_retry(log):
    original = log.producers.check(read_batch_header(RETRIED))
    return original and original.base_offset


def play(story):
    recovery = UncleanElection(tiered=True)

    @recovery.site.run
    async def _():
        async with recovery.site.connected():
            await story(recovery, recovery.site)


def saved_by(site, node_id):
    paths = (each for each in site.machines[node_id].disk.files() if "cut-records" in each)
    return site.saved_values(tuple(f"broker {node_id}: {each}" for each in paths))


def test_a_copy_keeps_its_new_records_on_its_disks():
    original = Site(tiered_cluster(brokers=1))
    copy = Site(tiered_cluster(brokers=1, beside=original.cluster, bucket=original.bucket))

    @original.cluster.run
    async def _():
        await original.fill()
        disk, copy.end = original.cluster.machines[1].disk, original.end
        original.cluster.kill(1)
        await copy.restart(1, disk.process_kill())
        await copy.write(10)
        await asyncio.sleep(3)
        original.cluster.start(1)
        await asyncio.sleep(2 * PASSES_S)
        await copy.check()


@simulated(brokers=3)
async def test_a_rebuilt_replica_recognizes_a_retry_after_a_truncation_and_a_restart(site):
    await site.fill(1, replication_factor=1)
    append(site.cluster, "t", RETRIED)
    await until(lambda: site.log.local_start_offset == 2)
    target = site.record.leader % 3 + 1
    await move(site.cluster, "t", target)
    assert offset_of_retry(site.log) == 1
    site.bucket.failing = 1
    await site.write(2)
    stored = site.leader.node.find_replica("t", 0).stored
    stored.checkpoint()
    stored.truncate(3)
    assert offset_of_retry(site.log) == 1
    await site.restart(target)
    await site.in_sync()
    assert offset_of_retry(site.log) == 1


@pytest.mark.parametrize("later_count", [0, 6])
def test_only_an_uncertain_send_fails_after_a_restart_at_the_remote_end(later_count):
    @play
    async def _(recovery, site):
        await begin(site)
        await recovery.prepare()
        await site.write(OLD[0])
        await asyncio.sleep(6)
        await recovery.checkpoint()
        await site.write(*OLD[1:4], *[b"x" * 300] * later_count)
        await site.admin.alter_topic(TOPIC, config=KEEP_LOCAL)
        await until(lambda: site.log.remote)
        kept = (await site.values())[: site.log.remote.end_offset]
        await recovery.go_offline()
        await recovery.elect()
        with pytest.raises(BrokerError) as refused:  # the remote log might hold the first attempt
            await site.write(b"first sent on the connection to the lost leader")
        assert refused.value.code == ErrorCode.UNKNOWN_PRODUCER_ID
        await site.write(*NEW)
        assert await site.values() == kept + NEW


def test_a_diverged_winner_saves_its_records_and_leads_despite_a_silent_store():
    @play
    async def _(recovery, site):
        await leave_broker_3_behind(recovery, diverged=True)
        site.bucket.answers_s = 1000
        await recovery.go_offline()
        await site.admin.elect_leaders(unclean=True)
        await until(lambda: leader(site, TOPIC), 0.5)
        assert saved_by(site, 3) == numbered(50, 62)


def test_an_empty_replica_does_not_save_remote_records_as_lost():
    @play
    async def _(recovery, site):
        await leave_broker_3_behind(recovery, diverged=False)
        await recovery.recover()
        async with site.connected():
            await site.write(*NEW)
            await site.offload()
            await recovery.place(TOPIC, (3, 1))
        node = site.machines[1].broker.node
        replica = node.find_replica(TOPIC, 0)
        node.fetchers.rescues.maybe_save(replica, TruncateFully(replica.partition_id, 20))
        await asyncio.sleep(1)
        assert saved_by(site, 1) == []


@pytest.mark.parametrize("commits", [False, True])
def test_a_transaction_that_the_remote_end_splits_keeps_its_outcome(commits):
    @play
    async def _(recovery, site):
        await begin(site)
        await recovery.prepare()
        with contextlib.suppress(AbortError):
            async with site.producer.transaction() as transaction:
                await send_now(transaction, OLD[0])
                await recovery.checkpoint()
                for each in OLD[1:5]:
                    await send_now(transaction, each)
                if not commits:
                    raise AbortError
        await site.admin.alter_topic(TOPIC, config=KEEP_LOCAL)
        await until(lambda: site.log.remote)
        await recovery.recover()
        async with site.producer.transaction() as transaction:
            await send_now(transaction, b"new")
        await until(lambda: site.log.stable_offset == 5)
        await site.offload()
        assert await site.values() == [*OLD[: 3 * commits], b"new"]


@pytest.mark.parametrize("also_lost", [pytest.param("nothing", marks=full_only), "manifest"])
def test_a_rebuild_does_not_adopt_records_that_an_unclean_election_lost(also_lost):
    @play
    async def _(recovery, site):
        await leave_broker_3_behind(recovery, diverged=False)
        objects, create, uncommitted = site.bucket.objects, site.bucket.create, {}

        async def lose_response(name, data):
            if "segment" in name:
                uncommitted[name] = bytes(data)
                raise OSError("no response")
            await create(name, data)

        site.bucket.create = lose_response
        await site.write(*numbered(50, 54))
        await until(lambda: uncommitted)
        await recovery.recover()
        site.bucket.create, before = create, set(objects)
        async with site.connected():
            await site.write(*NEW[:2])
            await site.offload()
            lost = [e for e in objects if also_lost in e or ("segment" in e and e not in before)]
            await site.bucket.delete(lost)
            objects.update(uncommitted)
            assert "offsets 8 to 9 are missing" in str(await site.admin.start_tiering(URL))


@simulated(tier_delete_delay_ms=10**6)
async def test_a_client_can_wait_for_a_long_rebuild(site):
    await site.fill()
    await site.bucket.delete(list(site.objects("manifest")))
    site.bucket.answers_s, began_s = 10, site.cluster.now_s
    async with site.client(AsyncAdmin, request_timeout_ms=3_600_000) as admin:
        assert "was rebuilt" in str(await admin.start_tiering(URL))
    assert site.cluster.now_s - began_s > 60


@simulated()
async def test_a_store_of_a_later_format_is_refused(site):
    await site.fill(1)
    for name in (max(site.objects("claims/")), "owner"):
        fields = json.loads(bytes(decode_object(name, site.bucket.objects[name], None)))
        builder = ObjectBuilder(name, None)
        builder.add(json.dumps(fields | {"tier_format": fields["tier_format"] + 1}).encode())
        site.bucket.objects[name] = bytes(builder.finish())
        with pytest.raises(BrokerError, match=f"{name}.* has format version 2"):
            await site.admin("start_tiering", URL)


@simulated()
async def test_a_repeated_start_does_not_adopt_an_unmounted_store(site):
    await site.fill()
    objects = dict(site.bucket.objects)
    site.bucket.objects.clear()
    with pytest.raises(BrokerError, match=r"is empty.*mount it.*--take-over"):
        await site.admin("start_tiering", URL)
    assert not site.bucket.objects
    late_claim = max(name for name in objects if name.startswith("claims/"))
    site.bucket.objects[late_claim] = objects[late_claim]
    with pytest.raises(BrokerError, match="is empty"):
        await site.admin("start_tiering", URL)
    site.bucket.objects.update(objects)
    await site.check()
    site.bucket.objects.clear()
    status = await site.admin("start_tiering", URL, take_over=True)
    assert "offsets 0 to 19 are missing" in str(status)


@simulated(tier_delete_delay_ms=10**6)
async def test_the_claim_of_a_slow_start_does_not_suspend_its_own_cluster(site):
    """A suspended cluster would give up a missing first segment at the next start."""
    await site.fill()
    await site.bucket.delete([*site.objects("manifest"), "owner"])
    site.bucket.answers_s = 0.3
    start = asyncio.create_task(site.admin("start_tiering", URL))
    while not start.done():
        assert not site.state.tier.is_suspended
        await asyncio.sleep(0.05)
    assert "was rebuilt" in str(start.result())
