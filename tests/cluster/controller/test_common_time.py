"""Cluster time follows the majority: a minority of wrong clocks deletes nothing."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from streambus_broker.controller.common_time import UNKNOWN_MS, ClusterClock
from streambus_broker.log.retention import RetentionClock
from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster

NOW_MS = 1_700_000_000_000
YEAR_MS = 365 * 86_400_000


@pytest.mark.parametrize("wrong_ms", [YEAR_MS, -YEAR_MS])
@pytest.mark.parametrize("broker", [1, 2, 3])
def test_one_wrong_clock_of_three_does_not_count(broker: int, wrong_ms: int) -> None:
    time = ClusterClock()
    for each in (1, 2, 3):
        time.observe(each, NOW_MS + (wrong_ms if each == broker else each), 10.0)
    assert time.median_ms({1, 2, 3}, 12.0) in range(NOW_MS + 2000, NOW_MS + 2004)


def test_with_half_of_the_clocks_ahead_the_time_is_not_ahead() -> None:
    time = ClusterClock()
    time.observe(1, NOW_MS, 0.0)
    time.observe(2, NOW_MS + YEAR_MS, 0.0)
    assert time.median_ms({1, 2}, 0.0) == time.median_ms({1, 2, 3}, 0.0) == NOW_MS


def test_two_distant_clocks_are_tied_until_a_third_reports() -> None:
    time = ClusterClock()
    time.observe(1, NOW_MS, 0.0)
    time.observe(2, NOW_MS - YEAR_MS, 0.0)
    assert time.is_tied({1, 2, 3})
    time.observe(3, NOW_MS, 0.0)
    assert not time.is_tied({1, 2, 3})


def test_minority_cannot_agree_on_a_time() -> None:
    time = ClusterClock()
    time.observe(1, NOW_MS, 0.0)
    time.observe(7, NOW_MS, 0.0)  # removed since
    time.observe(2, -1, 0.0)  # an earlier version reports no time
    assert time.median_ms({1, 2}, 0.0) == UNKNOWN_MS
    assert time.median_ms({1}, 0.0) == NOW_MS
    time.on_step_down()
    assert time.median_ms({1}, 0.0) == UNKNOWN_MS


def test_broker_waits_for_cluster_time_then_uses_the_earlier_clock() -> None:
    time = ClusterClock()
    assert time.clamp_to_median(NOW_MS, 5.0) is None
    time.set_median(UNKNOWN_MS, 5.0)
    assert time.clamp_to_median(NOW_MS, 5.0) is None
    time.set_median(NOW_MS, 5.0)
    assert time.clamp_to_median(NOW_MS + YEAR_MS, 6.0) == NOW_MS + 1000
    assert time.clamp_to_median(NOW_MS - YEAR_MS, 6.0) == NOW_MS - YEAR_MS


@pytest.mark.parametrize("wrong_ms", [YEAR_MS, -YEAR_MS])
def test_a_wrong_start_is_forgotten_once_the_majority_confirms_the_clock(wrong_ms: int) -> None:
    clock = RetentionClock(NOW_MS + wrong_ms, 0)
    clock.now_ms(NOW_MS + wrong_ms, 0, NOW_MS)
    assert clock.now_ms(NOW_MS + 1, 1, NOW_MS) == NOW_MS + 1
    assert clock.now_ms(NOW_MS + YEAR_MS, 2, NOW_MS + YEAR_MS) == NOW_MS + 2


def test_a_confirmed_clock_recovers_from_a_jump_back_of_all_brokers() -> None:
    clock = RetentionClock(NOW_MS, 0)
    for agreed_ms in (NOW_MS, NOW_MS - YEAR_MS):
        assert clock.now_ms(NOW_MS - YEAR_MS, 1, agreed_ms) == NOW_MS - YEAR_MS
    assert clock.now_ms(NOW_MS + 2, 2, NOW_MS - YEAR_MS) == NOW_MS + 2


@pytest.mark.parametrize("timestamp_type", ["create_time", "append_time"])
def test_records_that_arrive_under_a_late_clock_are_kept_once_it_is_right(timestamp_type):
    cluster = ScriptedCluster(1)
    hosts, now_ms = cluster.hosts, cluster.simulation.wall_clock_ms
    for host in hosts.all:
        host.flags["retention_check_ms"] = 500

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2), now_ms=now_ms) as producer,
        ):
            await admin.create_topic("t", config={"message_timestamp_type": timestamp_type})
            await asyncio.sleep(1)
            leader = hosts.hosts[hosts.all[0].node.state.partition("t", 0).leader]
            leader.process.clock_skew_ms = -YEAR_MS
            await producer.send("t", b"new")
        leader.process.clock_skew_ms = 0
        await asyncio.sleep(2)
        assert [host.node.logs["t", 0].local_start_offset for host in hosts.all] == [0, 0, 0]

    cluster.run(script)
