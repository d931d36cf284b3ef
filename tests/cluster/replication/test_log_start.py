"""A follower is in sync only with the leader's log start, so a failover does not move it back."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest

from streambus_broker.controller.commands import Reassign
from streambus_broker.network.peers import connect
from streambus_broker.partitions.delete_records import hide_before, shorten, wait_for_low_watermark
from streambus_broker.testing.cluster import PORT
from streambus_client import AsyncAdmin
from streambus_protocol import ApiKey, ErrorCode, FetchPartition, FetchRequest, FetchResponse
from streambus_storage.testing import SimulatedFileSystem
from tests.broker.matrices import diagonal
from tests.cluster.mutant_injection import injected
from tests.cluster.replication.test_backpressure import LAG_S, simulate
from tests.cluster.replication.test_exchange import commit
from tests.cluster.replication.test_leader import ALL, leader_of
from tests.remote.support import SETTINGS, TIERED, start_tiering
from tests.support.late import carries
from tests.support.seeded_bugs import Mutant

_PROMPT_S = 0.1  # much less than a long poll
HOLDS_BACK_THE_START = Mutant(
    "holds-back-the-start",
    "partitions.fetch_sessions",
    "_resume_log_start",
    "session.lacks_log_start = True",
    "pass",
    "a new session gets the log start only after a long poll, as from a leader of 0.10.0",
)


async def until(holds, within_s=10.0):
    async with asyncio.timeout(within_s):
        while not holds():
            await asyncio.sleep(0.001)


async def fill(flood, count=30, size_bytes=1):
    await alter(flood, retention_ms=-1)
    for _ in range(count):
        await commit(flood.node, flood.replica, size_bytes)


async def delete_records(flood, offset):
    shorten(flood.node, flood.replica.stored.log, offset)
    await wait_for_low_watermark(flood.node, flood.replica, flood.cluster.now_s + 10)


async def alter(flood, **settings):
    async with AsyncAdmin(flood.cluster.address, random=flood.cluster.random) as admin:
        await admin.alter_topic("t", config=settings)


def follower_log(flood):
    return flood.follower.broker.node.logs["t", 0]


def test_follower_joins_the_isr_only_with_the_leaders_start():
    leader = leader_of(in_sync=(1, 2), log_end=30)
    leader.record_log_start(25, 0.0)
    leader.record_fetch(3, 30, 30, 0.0)
    leader.record_follower_log_start(3, 24)
    assert leader.desired_isr(0.0, ALL) is None
    leader.record_follower_log_start(3, 25)
    assert leader.desired_isr(0.0, ALL) == (1, 2, 3)


def test_restarted_member_is_proven_only_with_the_leaders_start():
    leader = leader_of(log_end=30)
    leader.update_isr(ALL, unproven=[3])
    leader.record_log_start(25, 0.0)
    leader.record_fetch(3, 30, 30, 0.0)
    assert leader.still_unproven() == {3}
    leader.record_follower_log_start(3, 25)
    assert not leader.still_unproven()


def test_member_leaves_if_it_lacks_a_start_for_long_but_not_if_it_trails_a_moving_one():
    leader = leader_of(log_end=100)
    for follower in (2, 3):
        leader.record_fetch(follower, 100, 100, 0.0)
    for second in range(1, 30):
        leader.record_follower_log_start(2, second - 1)
        leader.record_log_start(second, second)
        assert leader.desired_isr(second, ALL) == (None if second <= 11 else (1, 2))


@diagonal
@pytest.mark.parametrize("cause", ["operator", "retention"])
@pytest.mark.parametrize("is_wiped", [False, True])
def test_returning_follower_has_synced_the_start_when_it_is_in_sync(cause, is_wiped):
    async def script(flood):
        cluster, log = flood.cluster, flood.replica.stored.log
        await fill(flood)
        await asyncio.sleep(6)  # the follower stores its high watermark
        cluster.kill(flood.follower.node_id)
        await flood.until_in_sync(2, 10)
        if cause == "operator":
            await delete_records(flood, 25)
        else:
            await alter(flood, retention_bytes=log.size_bytes // 6)
            await until(lambda: log.earliest_offset == 25)
            await alter(flood, retention_bytes=-1)
        if is_wiped:
            flood.follower.disk = SimulatedFileSystem()
        flood.follower.sync_delay_s = 0.15  # longer than the leader's check of the ISR
        cluster.start(flood.follower.node_id)
        await until(lambda: len(flood.replica.leading._electable) == 2)
        tree = flood.follower.broker.node.store.tree
        assert follower_log(flood).earliest_offset == 25
        assert tree.durable_sequence == tree.last_sequence

    simulate(script, retention_check_ms=200)


def test_new_session_gets_the_start_without_a_long_poll():
    async def script(flood):
        await fill(flood)
        await delete_records(flood, 25)
        await asyncio.sleep(LAG_S)  # the leader's periodic check has sent this start too
        progress = flood.replica.leading.followers[flood.follower.node_id]
        flood.follower.broker.node.fetchers.reconnect()
        await until(lambda: progress.log_start == 0)
        await until(lambda: progress.durable == 30)
        await until(lambda: progress.log_start == 25, _PROMPT_S)

    simulate(script)


def test_returning_follower_asks_for_the_start_if_the_leader_would_hold_it_back():
    """As leaders up to 0.10.0 do, which then admit the follower by its end alone."""

    async def script(flood):
        await fill(flood)
        flood.cluster.kill(flood.follower.node_id)
        await flood.until_in_sync(2, 10)
        await delete_records(flood, 25)
        await asyncio.sleep(LAG_S)
        progress = flood.replica.leading.followers[flood.follower.node_id]
        flood.cluster.start(flood.follower.node_id)
        await until(lambda: progress.durable == 30)
        await until(lambda: progress.log_start == 25, _PROMPT_S)

    with injected(HOLDS_BACK_THE_START):
        simulate(script)


def test_followers_get_the_start_of_retention_without_a_long_poll():
    async def script(flood):
        log = flood.replica.stored.log
        await fill(flood)
        for count in (20, 15, 10, 5):
            await asyncio.sleep(0.13)
            size_bytes = log.size_bytes * count // (30 - log.earliest_offset)
            log.apply_settings(replace(log.settings, retention_bytes=size_bytes))  # only here
            await until(lambda: log.size_bytes == size_bytes)  # noqa: B023 - awaited at once
            await until(lambda: follower_log(flood).earliest_offset == log.earliest_offset, 0.05)

    simulate(script, retention_check_ms=200)


def test_start_that_was_reported_once_still_counts_after_a_rejected_position():
    """A follower of 0.10.0 does not repeat its report within a session."""

    async def script(flood):
        await fill(flood)
        await delete_records(flood, 25)
        sessions, leading = flood.node.fetch_sessions, flood.replica.leading
        follower = flood.follower.node_id
        (session,) = (each for each in sessions._sessions.values() if each.broker_id == follower)
        position = session.positions[flood.replica.partition_id]
        sessions._remove_from_session(session, position.partition_id)
        leading.reset_follower(follower)
        assert sessions._update_position(session, position, -1, flood.cluster.now_s) is None
        assert leading.followers[follower].log_start == 25

    simulate(script)


def test_idle_followers_stay_in_sync_after_a_deletion_and_a_failover():
    async def script(flood):
        await fill(flood)
        await delete_records(flood, 25)
        flood.cluster.kill(flood.leader.node_id)
        flood.cluster.start(flood.leader.node_id)
        replica = flood.follower.broker.node.replica("t", 0)
        await until(lambda: len(replica.record.proven) < 3)
        await until(lambda: len(replica.record.proven) == 3)
        for _ in range(300):
            await asyncio.sleep(LAG_S / 100)
            assert len(replica.record.proven) == 3

    simulate(script)


def test_copying_follower_adopts_no_start_beyond_its_own_records():
    """The leader hides records at once, and may still send their batches until it deletes them."""

    async def script(flood):
        cluster = flood.cluster
        cluster.kill(flood.follower.node_id)
        await flood.until_in_sync(2, 10)
        await fill(flood, 30, 5_000)
        hide_before(flood.node, flood.replica.stored.log, 25)
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.alter_cluster({"replication_throttle_bytes_per_s": 50_000})
        cluster.start(flood.follower.node_id)
        await until(lambda: flood.follower.broker and flood.follower.broker.node.logs)
        log = follower_log(flood)
        await until(lambda: log.next_offset)
        assert log.earliest_offset <= log.high_watermark < 25
        await flood.until_in_sync(3, 10)
        assert log.local_start_offset == 25

    simulate(script)


async def shut_down_leader(flood):
    await flood.leader.broker.registration.leave()


async def move_to_follower(flood):
    controller = next(e for e in flood.cluster.machines.values() if e.broker.quorum.is_controller)
    await controller.broker.quorum.propose(Reassign((("t", 0, (flood.follower.node_id,)),)))


def delay_replication(flood, follower, seconds):
    matches = carries(ApiKey.REPLICA_FETCH, source=flood.leader.name, target=follower.name)
    flood.network.delay_next(matches, seconds)


def expire_at_the_leader(flood):
    """The followers keep their settings, as if their own retention check came later."""
    log = flood.replica.stored.log
    log.apply_settings(replace(log.settings, retention_bytes=0))
    return log


@diagonal
@pytest.mark.parametrize("fail_over", [shut_down_leader, move_to_follower])
@pytest.mark.parametrize("is_tiered", [False, True])
def test_clean_failover_just_after_retention_keeps_the_start(fail_over, is_tiered):
    async def script(flood):
        log = flood.replica.stored.log
        await fill(flood)
        if is_tiered:
            await start_tiering(flood.cluster)
            await alter(flood, **TIERED)
            await until(lambda: log.local_start_offset == 30, 60)
        others = [each for each in flood.cluster.machines.values() if each is not flood.leader]
        replicas = [each.broker.node.replica("t", 0) for each in others]
        for each in others:
            delay_replication(flood, each, 1.0)
        expire_at_the_leader(flood)
        await until(lambda: log.earliest_offset == 30)
        await fail_over(flood)
        await until(lambda: any(each.leading for each in replicas))
        assert [each.stored.log.earliest_offset for each in replicas if each.leading] == [30]

    simulate(script, **{**SETTINGS, "retention_check_ms": 200})


def test_retention_waits_no_longer_than_the_lag_limit_for_a_follower():
    async def script(flood):
        await fill(flood)
        flood.follower.sync_delay_s = 10 * LAG_S
        log = expire_at_the_leader(flood)
        await asyncio.sleep(LAG_S / 2)
        assert log.earliest_offset == 0
        await until(lambda: log.earliest_offset == 30, LAG_S)

    simulate(script, retention_check_ms=200)


def test_leader_deletes_nothing_if_retention_is_lifted_while_it_waits():
    async def script(flood):
        await fill(flood)
        delay_replication(flood, flood.follower, 1.0)
        log = expire_at_the_leader(flood)
        await until(lambda: log.announced_start)
        log.apply_settings(replace(log.settings, retention_bytes=-1))
        await asyncio.sleep(2 * LAG_S)
        assert (log.earliest_offset, log.announced_start) == (0, 0)

    simulate(script, retention_check_ms=200)


def test_leader_serves_the_records_that_only_its_follower_has_expired():
    """Kafka's consumers follow every redirect, so they would never get past those records."""

    async def script(flood):
        follower = flood.follower.node_id
        flood.cluster.kill(follower)
        flood.cluster._settings["rack"] = "b"
        flood.cluster.start(follower)
        await until(lambda: flood.node.state.brokers[follower].rack == "b", 60)
        await flood.until_in_sync(3, 60)
        await fill(flood)
        log = follower_log(flood)
        log.apply_settings(replace(log.settings, retention_bytes=log.size_bytes // 2))
        await until(lambda: log.earliest_offset)

        async def fetch(machine, offset):
            request = FetchRequest(0, 1, 9999, (FetchPartition("t", 0, offset, -1, 9999),), "b")
            link = await connect(machine.name, PORT, cluster_id=None, expect=None, timeout_s=1.0)
            with closing(link):
                return (await link.request(request, FetchResponse, 1.0)).partitions[0]

        last_expired = log.earliest_offset - 1
        assert (await fetch(flood.follower, last_expired)).error == ErrorCode.OFFSET_OUT_OF_RANGE
        served = await fetch(flood.leader, last_expired)
        assert served.preferred_read_replica == -1
        assert served.batches
        assert (await fetch(flood.leader, last_expired + 1)).preferred_read_replica == follower

    simulate(script, retention_check_ms=200)
