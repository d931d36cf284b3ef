"""A copy is deleted only on evidence of another, or by retention."""

import asyncio

import pytest

from streambus_broker.controller import commands
from streambus_broker.controller.state_machine import plan
from streambus_broker.errors import RefusedError
from streambus_broker.log.retention import Expiry
from streambus_broker.objects.damage import record_damage
from streambus_broker.remote.manifest import Extent
from streambus_broker.remote.names import parse_name
from streambus_broker.remote.repository import TierRepository
from streambus_broker.remote.verify import Verifier
from streambus_broker.requests import visibility
from streambus_broker.status.tiering import tier_conditions
from streambus_broker.testing import SimulatedBucket, first_failing_seed
from streambus_broker.tiering.policy import Evidence, Verdict, expired_end, judge
from streambus_client import AsyncProducer
from streambus_client.errors import BrokerError
from streambus_protocol import BrokerStatusResponse, TierResponse, encode_batch
from tests.links.sites import TOPIC, send_now
from tests.recovery.test_tiered import KEEP_LOCAL, recover
from tests.remote.operators import OperatorScenario, use_stores
from tests.remote.reading import append, move
from tests.remote.sites import TieredSite, numbered
from tests.remote.support import (
    TIERED,
    URL,
    brokers,
    start_tiering,
    tiered_cluster,
    until,
    until_remote,
)
from tests.remote.test_jobs import PASSES_S, Site, simulated, value
from tests.support.slices import sliced


async def findings(site):
    return {e.code for e in (await site.admin("cluster_health")).problems if "tier" in e.code}


async def write_to_both_tiers(site):
    await start_tiering(site.cluster)
    await site.admin("create_topic", "t", config=KEEP_LOCAL)
    await site.write(13)
    await until(lambda: site.log.remote and site.log.remote.end_offset == 12)


@pytest.mark.parametrize(
    ("evidence", "verdict"),
    [
        (Evidence(True, released_to=10), Verdict.DELETE),
        (Evidence(True, copied_to=10), Verdict.DELETE),
        (Evidence(True, released_to=9, copied_to=9, known_to=10), Verdict.KEEP),
        (Evidence(True, known_to=9), Verdict.UNEXPLAINED),
        (Evidence(True, True, 10, 10), Verdict.DAMAGED),
        (Evidence(False, False, 10, 10), Verdict.KEEP),
    ],
)
def test_the_verdict_on_a_copy(evidence, verdict):
    assert judge(10, evidence) is verdict


def test_a_lost_range_does_not_expire_because_its_size_is_unknown():
    assert expired_end([Extent("lost", 0, 5, 0, 1000, 0)], Expiry(500, None)) == 0


@pytest.mark.parametrize("damage", ["segment", "manifest", "logs/", "flipped"])
def test_local_records_replace_lost_objects(damage):
    @simulated()
    async def scenario(site):
        await write_to_both_tiers(site)
        await site.bucket.delete(sorted(site.objects(damage)))
        for name in site.objects("segment") if damage == "flipped" else ():
            site.bucket.objects[name] = site.bucket.objects[name].replace(b"  ", b"!!", 1)
        await site.admin("alter_topic", "t", config=TIERED)
        await site.offload(1)
        await site.check()
        await asyncio.sleep(1)
        assert await findings(site) == set()

    scenario()


@simulated(brokers=3)
async def test_a_follower_uploads_the_records_that_only_it_still_has(site):
    await write_to_both_tiers(site)
    site.leader.node.store.advance_log_start(site.log, 12)
    await site.bucket.delete(sorted(site.objects("segment")))
    await site.admin("alter_topic", "t", config=TIERED)
    await site.offload(1)
    await site.check()


@simulated()
async def test_taking_over_an_empty_store_uploads_the_local_records(site):
    await write_to_both_tiers(site)
    site.bucket.objects.clear()
    assert (await site.admin("start_tiering", URL, take_over=True)).unresolved_count == 0
    assert len(site.objects("segment")) == 4


@simulated()
async def test_uploads_continue_in_an_empty_store_and_old_objects_may_return(site):
    await site.fill(6)
    lost = {name: site.bucket.objects[name] for name in sorted(site.objects())}
    site.bucket.objects.clear()
    assert (await site.admin("start_tiering", URL, take_over=True)).unresolved_count == 1
    await site.offload(3)
    site.bucket.objects.update(lost)
    assert (await site.admin("start_tiering", URL)).unresolved_count == 0
    await site.check()


def test_routine_operations_raise_no_finding(tmp_path):
    """Each step resembles a fault: a new key, lost objects, or records that the cluster lacks."""
    key = tmp_path / "key"
    key.write_text("ab" * 32)
    site = Site(tiered_cluster(brokers=1, tier_key=str(key), backup_key=str(key)))
    use_stores(site.cluster, {URL: site.bucket, "s3://b/b": SimulatedBucket(site.cluster.random)})

    @site.cluster.run
    async def _():
        async def stays_quiet(seconds):
            for _ in range(seconds):
                await asyncio.sleep(1)
                health = await site.admin("cluster_health")
                codes = [each.code for each in (*health.problems, *health.warnings)]
                assert not [e for e in codes if e.startswith(("tier", "backup", "queue"))]

        await site.fill(5)
        await site.admin("start_backup", "s3://b/b")
        await site.admin("create_queue", "idle", "t")
        await stays_quiet(3)
        (tmp_path / "mounted").write_text("AB" * 32 + "\r\n")  # as a secret is deployed again
        key.unlink()
        key.symlink_to(tmp_path / "mounted")
        await site.offload(2)
        await stays_quiet(20)
        await site.admin("delete_group", "idle")
        known = site.objects("segment")
        await site.write(5)
        while site.objects("segment") == known:
            await asyncio.sleep(0.0005)
        await site.restart(1)  # between an upload and its commit
        await stays_quiet(PASSES_S)
        await site.check()
        await site.admin("delete_topic", "t")
        await site.admin("create_topic", "t")
        await site.admin("alter_cluster", {"default_cleanup_policy": "compact"})
        await stays_quiet(2 * PASSES_S)
        assert not site.objects("segment")


def test_a_replaced_key_file_stops_local_deletion(tmp_path):
    key = tmp_path / "key"
    key.write_text("11" * 32)

    @simulated(tier_key=str(key))
    async def scenario(site):
        await write_to_both_tiers(site)
        key.write_text("22" * 32)
        await site.admin("alter_topic", "t", config=TIERED)
        await asyncio.sleep(3)
        assert (site.log.local_start_offset, await findings(site)) == (0, {"tier_failing"})
        key.write_text("11" * 32)
        await site.offload(1)
        await site.check()

    scenario()


@simulated(brokers=3)
async def test_records_and_topics_that_a_recovery_lacks_are_kept_and_reported(site):
    await site.fill(3)
    site.cluster.kill(3)
    known = site.objects("segment")
    await site.offload(6)
    await site.admin("create_topic", "u", replication_factor=1, config=TIERED)
    async with site.client(AsyncProducer) as producer:
        await producer.send("u", b"lost")
    await until_remote(site.cluster, "u", 1)
    later, site.end = site.objects("segment") - known, 3
    await recover(site.cluster, 3)
    assert (await site.admin("start_tiering", URL)).unresolved_count == 2
    await site.offload(10)
    await asyncio.sleep(PASSES_S)
    site.cluster.kill(3)
    site.cluster.start(3)
    await asyncio.sleep(3)
    assert await findings(site) == {"tier_unexplained"}
    listed = b"".join(map(site.bucket.objects.get, site.objects("held/"))).decode().split()
    assert set(listed) == later <= site.objects()
    await site.bucket.delete(sorted(listed))
    await asyncio.sleep(PASSES_S)  # a list is also absent while a shorter one replaces it
    assert not site.objects("held/")
    assert await findings(site) == set()
    await site.check()


async def recover_within_a_segment(site):
    """Return the name of a segment of which the recovered log has only the first record."""
    await write_to_both_tiers(site)
    await site.in_sync()
    site.cluster.kill(3)
    async with site.client(AsyncProducer, compression="none") as producer:
        await producer.send("t", b"the last copy")
    await site.admin("alter_topic", "t", config=TIERED)
    await until_remote(site.cluster, "t", 14)
    [name] = [e for e in site.objects("segment") if b"the last copy" in site.bucket.objects[e]]
    assert parse_name(name).offset == 12
    await recover(site.cluster, 3)
    return name


@simulated(brokers=3)
async def test_a_segment_that_repairs_the_log_in_part_stays_reported(site):
    name = await recover_within_a_segment(site)
    await site.admin("start_tiering", URL)
    await site.admin("alter_topic", "t", config=TIERED)
    await until_remote(site.cluster, "t", 13)
    await site.bucket.delete([max(site.objects("segment"))])
    assert (await site.admin("start_tiering", URL)).unresolved_count == 1
    assert site.bucket.objects["held/1"].decode().split() == [name]
    await site.bucket.delete([name])
    assert (await site.admin("start_tiering", URL)).unresolved_count == 0
    await site.check()


@simulated(brokers=3)
async def test_a_recovered_cluster_returns_to_its_store_after_a_stop(site):
    await start_tiering(site.cluster)
    await site.admin("create_topic", "t", config=TIERED)
    await site.in_sync()
    await asyncio.sleep(1)
    site.cluster.kill(3)
    await site.offload(3)
    await recover(site.cluster, 3)
    await site.admin("stop_tiering")
    site.cluster.kill(3)
    site.cluster.start(3)
    await asyncio.sleep(3)
    assert (await site.admin("start_tiering", URL, take_over=True)).unresolved_count == 1
    await site.admin("stop_tiering")
    await recover(site.cluster, 3)
    assert (await site.admin("start_tiering", URL)).unresolved_count == 1


@simulated(brokers=3)
async def test_a_segment_that_a_recovery_has_in_part_stays_when_its_offsets_are_reused(site):
    name = await recover_within_a_segment(site)
    await site.admin("start_tiering", URL)
    await site.admin("alter_topic", "t", config=TIERED)
    await site.offload(3)
    site.cluster.kill(3)  # the next controller must compare the records
    site.cluster.start(3)
    await asyncio.sleep(PASSES_S)
    assert name in site.objects()
    assert await findings(site) == {"tier_unexplained"}
    await site.admin("recall_remote_records", "t")
    await asyncio.sleep(PASSES_S)
    [warning] = (await site.admin("stop_tiering")).problems
    assert "that its log lacks" in warning
    assert name in site.objects()


@simulated()
async def test_the_oldest_segments_may_return_after_a_recovery(site):
    await site.fill(10)
    late = {min(site.objects("segment")), *site.objects("manifest")}
    late = {name: site.bucket.objects.pop(name) for name in sorted(late)}
    await recover(site.cluster, 1)
    assert (await site.admin("start_tiering", URL)).unresolved_count == 1
    site.bucket.objects.update(late)
    await asyncio.sleep(PASSES_S)
    assert await findings(site) == {"tier_damaged"}
    assert (await site.admin("start_tiering", URL)).unresolved_count == 0
    await site.check()


@simulated()
async def test_a_locked_object_is_skipped_and_reported(site):
    await site.fill(10)
    locked, delete = min(site.objects()), site.bucket.delete

    async def refuse(names):
        if locked in names:
            raise PermissionError(f"{locked} is locked")
        await delete(names)

    site.bucket.delete = refuse
    await site.admin("delete_topic", "t")
    await until(lambda: site.objects() == {locked} and site.problems())
    assert await findings(site) == {"tier_failing"}
    site.bucket.delete = delete
    await until(lambda: not (site.objects() or site.problems()))


@simulated()
async def test_many_locked_objects_do_not_keep_the_later_ones(site):
    await site.fill(10)
    first, delete = parse_name(min(site.objects())), site.bucket.delete
    locked = {str(first._replace(offset=0, token=each)) for each in range(300)}
    site.bucket.objects |= dict.fromkeys(sorted(locked), b"")
    others = site.objects("descriptions/")

    async def refuse(names):
        if not (locked | others).isdisjoint(names):
            raise PermissionError("locked")
        await delete(names)

    site.bucket.delete = refuse
    for _ in range(4):
        await site.offload(1)
    await site.admin("delete_topic", "t")
    await until(lambda: site.objects() == locked)
    assert len(site.objects("descriptions/") - others) <= 3


@simulated()
async def test_a_start_fails_if_the_store_has_not_kept_its_owner(site):
    create = site.bucket.create

    async def refuse(name, data):
        if name == "owner":
            raise FileExistsError(name)
        await create(name, data)

    site.bucket.create = refuse
    with pytest.raises(BrokerError, match="has not stored"):
        await site.admin("start_tiering", URL)
    assert site.state.tier is None


@simulated()
async def test_findings_do_not_name_hidden_topics(site):
    await site.fill(3)
    await site.bucket.delete(sorted(site.objects("segment")))
    problems = (await site.admin("start_tiering", URL)).problems
    conditions = tier_conditions(site.leader.node, site.leader.tiering.service, is_controller=True)
    status = BrokerStatusResponse._make([None] * len(BrokerStatusResponse._fields))
    for show, response in (
        (visibility.filter_status, status._replace(conditions=tuple(conditions))),
        (visibility.filter_tier, TierResponse(0, None, URL, False, problems, 0, ())),
    ):
        assert "t[0]" in str(show(None, response, lambda each: each.name == "t"))
        assert "t[0]" not in str(show(None, response, lambda each: each.name != "t"))


@simulated()
async def test_no_default_compacts_a_tiered_topic(site):
    await site.fill(1)
    change = {"default_cleanup_policy": "compact"}
    for command in (
        commands.SetClusterSettings(tuple(change.items())),
        commands.AlterSettings("broker", "", change),
    ):
        with pytest.raises(RefusedError, match="would compact tiered topics"):
            plan(site.state, command)
    site.cluster._settings |= change
    await site.restart(1)
    await until(lambda: "cleanup_policy" in site.state.topics["t"].overrides)
    await site.offload(5)
    await site.check()


def test_a_busy_cluster_moves_to_an_intact_copy_of_its_store():
    site, url = Site(tiered_cluster(brokers=1)), "s3://other/tier"
    copy = SimulatedBucket(site.cluster.random)
    use_stores(site.cluster, {URL: site.bucket, url: copy})

    @site.cluster.run
    async def _():
        await site.fill(10)
        name, copy.objects = min(site.objects("segment")), dict(site.bucket.objects)
        copy.objects[name] = copy.objects[name].replace(b"  ", b"!!", 1)
        with pytest.raises(BrokerError, match=f"is incomplete: {name}"):
            await site.admin("start_tiering", url)
        del copy.objects[name]
        moving = asyncio.create_task(site.admin("start_tiering", url))
        while not moving.done():
            await site.write(2)
            await asyncio.sleep(0.1)
        assert (moving.result().url, moving.result().unresolved_count) == (url, 0)
        site.bucket.objects.clear()
        await site.offload(1)
        await asyncio.sleep(PASSES_S)
        await site.check()
        assert await findings(site) == set()


@simulated(brokers=3)
async def test_an_old_local_record_does_not_expire_newer_remote_ones(site):
    await site.fill(10, replication_factor=1)
    await site.admin("alter_topic", "t", config=KEEP_LOCAL | {"retention_ms": 3_600_000})
    await move(site.cluster, "t", site.record.leader % 3 + 1)
    async with site.client(AsyncProducer) as producer:
        await producer.send("t", value(10), timestamp_ms=1)
    await asyncio.sleep(2)
    assert site.log.earliest_offset == 0


@simulated()
async def test_unsynced_records_are_not_uploaded(site):
    await site.fill(1)
    create, unsynced = site.bucket.create, []

    async def watch(name, data):
        if "segment" in name:
            unsynced.append(site.leader.node.store.tree.durable_sequence < written)
        await create(name, data)

    site.bucket.create, site.cluster.machines[1].sync_delay_s = watch, 0.3
    await asyncio.sleep(1)
    append(site.cluster, "t", encode_batch([bytes(5000)], base_timestamp_ms=-1))
    written = site.leader.node.store.tree.last_sequence
    await until(lambda: unsynced)
    assert unsynced == [False]


def play(story):
    site = TieredSite(seed=0, brokers=1)

    @site.run
    async def _():
        async with site.connected():
            await start_tiering(site)
            await site.admin.create_topic(TOPIC, partitions=1, config=TIERED)
            await story(site)


def test_an_open_transaction_is_not_uploaded():
    @play
    async def _(site):
        async with site.aborted(bytes(5000)):
            await site.write(*numbered(0, 4))
            await asyncio.sleep(3)
        await until_remote(site, TOPIC, 6)
        assert await site.values() == numbered(0, 4)


def test_a_transaction_stays_ended_when_its_marker_leaves_the_disk():
    @play
    async def _(site):
        async with site.producer.transaction() as transaction:
            await send_now(transaction, b"committed")
            brokers(site)[0].node.find_replica(TOPIC, 0).stored.checkpoint()
        await until_remote(site, TOPIC, 2)
        await site.write(b"later")
        await site.power_cut()
        assert site.log.transactions.stable_offset(3) == 3


@pytest.mark.parametrize(
    "seed",
    [*range(sliced(ci=1, full=6)), 270],  # 270 spools a log without a checkpoint
)
def test_operators_and_store_faults_leave_a_copy(seed):
    assert OperatorScenario(seed).run().acknowledged


def test_the_simulation_finds_a_deletion_without_evidence(monkeypatch):
    monkeypatch.setattr("streambus_broker.tiering.audit.judge", lambda *_: Verdict.DELETE)
    _, error = first_failing_seed(lambda seed: OperatorScenario(seed).run(), range(0, 90, 3))
    assert "the last copy was deleted" in str(error)


@simulated()
async def test_corruption_that_only_verify_finds_stops_deletion_until_repaired(site):
    async def pointers():
        return (await site.admin("describe_tiering")).partitions

    await site.fill(6)
    intact = site.bucket.objects[name := min(site.objects("segment"))]
    site.bucket.objects[name] = intact.replace(b"  ", b"!!", 1)
    verifier = Verifier(TierRepository(site.bucket, None), lambda: True)
    await verifier.check(pointers)
    await record_damage(site.bucket.create, dict.fromkeys(verifier.damaged, b""))
    await site.offload(3)
    replaced = set(site.objects("manifest"))
    await site.offload(3)
    await asyncio.sleep(PASSES_S)
    assert await findings(site) == {"tier_damaged"}
    assert replaced <= site.bucket.objects.keys()
    site.bucket.objects[name] = intact
    await asyncio.sleep(PASSES_S)
    assert await findings(site) == set()
    assert not replaced & site.bucket.objects.keys()
    assert await site.bucket.names("damage") == []
