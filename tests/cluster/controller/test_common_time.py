"""One wrong clock neither stamps data too early nor expires it too soon."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from streambus_broker.controller.common_time import (
    NO_TIME,
    SETTLE_MS_MAX,
    SETTLE_MS_MIN,
    TOLERANCE_MS,
    UNKNOWN_MS,
    ClusterClock,
    TimeRange,
)
from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster

NOW_MS = 1_700_000_000_000
YEAR_MS = 365 * 86_400_000
either_way = pytest.mark.parametrize("wrong_ms", [YEAR_MS, -YEAR_MS])


class Clocks:
    """Hosts with skewed clocks. The first host runs ``processes`` brokers, the others one."""

    def __init__(self, *skews_ms, processes=1):
        self.true_ms, self.skews_ms, self.controller = NOW_MS, list(skews_ms), 0
        self.host_of = [0] * processes + list(range(1, len(skews_ms)))
        self.sources = [
            [n for n, each in enumerate(self.host_of) if each == host]
            for host in range(len(skews_ms))
        ]
        self.all = [self.new(each) for each in range(len(self.host_of))]
        self.advance(0)

    def new(self, broker):
        host = self.host_of[broker]
        return ClusterClock(
            lambda: self.true_ms + self.skews_ms[host], lambda: (self.true_ms - NOW_MS) // 1000
        )

    def advance(self, duration_ms=1000):
        self.true_ms += duration_ms
        controller = self.all[self.controller]
        for number, each in enumerate(self.all):
            controller.observe(number, each.report())
        decided = controller.decide(self.sources)
        for each in self.all:
            each.adopt(decided)

    def set(self, *skews_ms):
        self.skews_ms[: len(skews_ms)] = skews_ms
        self.advance()

    def errors(self):
        """The brokers' distinct errors of the earliest, the estimated and the latest time."""
        times = [(e.earliest_ms() or 0, e.now_ms(), e.latest_ms()) for e in self.all]
        return {tuple(time_ms - self.true_ms for time_ms in each) for each in times}

    def warned(self):
        return [number for number, each in enumerate(self.all) if each.problem()]


@pytest.mark.parametrize("hosts", [2, 3, 4])
def test_the_range_includes_the_true_time_whatever_one_clock_does(hosts):
    skews_ms = [0, 0, 3000, -3000, 8000, -8000, 60_000, -60_000, YEAR_MS, -YEAR_MS]
    for seed in range(60):
        random = Random(seed)
        clocks = Clocks(random.choice(skews_ms), *[0] * (hosts - 1), processes=1 + seed % 3)
        for _ in range(40):
            broker, action = random.randrange(len(clocks.all)), random.randrange(4)
            if action == 0:
                clocks.skews_ms[0] = random.choice(skews_ms)
            elif action == 1:
                stored_ms, clocks.all[broker] = clocks.all[broker].certain_ms(), clocks.new(broker)
                if stored_ms:
                    clocks.all[broker].resume_from(stored_ms)
            elif action == 2:
                clocks.all[clocks.controller].on_step_down()
                clocks.controller = broker
            clocks.advance(SETTLE_MS_MAX if action == 3 else 1000)
            for early_ms, _, late_ms in clocks.errors():
                assert max(early_ms, -late_ms) <= TOLERANCE_MS, f"seed {seed}"


@either_way
def test_a_majority_of_hosts_overrules_a_host_with_many_brokers(wrong_ms):
    clocks = Clocks(wrong_ms, 0, 0, processes=3)
    assert (clocks.errors(), clocks.warned()) == ({(0, 0, 0)}, [0, 1, 2])
    clocks.set(0)
    assert (clocks.errors(), clocks.warned()) == ({(0, 0, 0)}, [])


@either_way
def test_two_hosts_keep_both_times_until_they_have_agreed_once(wrong_ms):
    clocks, (low_ms, high_ms) = Clocks(wrong_ms, 0), sorted((0, wrong_ms))
    assert (clocks.errors(), clocks.warned()) == ({(low_ms, low_ms, high_ms)}, [0, 1])
    assert clocks.all[0].decide(clocks.sources).time_ms == UNKNOWN_MS
    clocks.set(0)
    assert (clocks.errors(), clocks.warned()) == ({(0, 0, 0)}, [])
    clocks.skews_ms[1] = wrong_ms
    clocks.all[1] = clocks.new(1)
    clocks.advance()
    assert (clocks.errors(), clocks.warned()) == ({(0, 0, 0)}, [1])


def test_a_drifting_clock_does_not_take_the_other_host_along():
    clocks = Clocks(0, 0)
    for seconds in range(61):
        clocks.set(-1000 * seconds)
    assert clocks.errors() == {(-60_000, -60_000, 0)}


@either_way
@pytest.mark.parametrize("hosts", [1, 3])
def test_a_jump_of_all_clocks_is_adopted_only_if_it_lasts(hosts, wrong_ms):
    clocks, (low_ms, high_ms) = Clocks(*[0] * hosts), sorted((0, wrong_ms))
    for last_ms in (0, wrong_ms):
        clocks.set(*[wrong_ms] * hosts)
        assert (clocks.errors(), len(clocks.warned())) == ({(low_ms, wrong_ms, high_ms)}, hosts)
        clocks.advance(SETTLE_MS_MAX - 1000)
        assert clocks.errors() == {(low_ms, wrong_ms, high_ms)}
        clocks.set(*[last_ms] * hosts)
        assert (clocks.errors(), clocks.warned()) == ({(last_ms,) * 3}, [])


@pytest.mark.parametrize("hosts", [1, 3])
def test_slewing_and_small_steps_raise_no_warning(hosts):
    clocks = Clocks(*[0] * hosts)
    for skew_ms in (*range(0, 60_000, 80), 56_000, 60_000):  # chrony slews by up to 8%
        clocks.set(*[skew_ms + 2000 * host for host in range(hosts)])
        assert not clocks.warned()
    assert {each.steps.total_ms for each in clocks.all} == {0}


def test_a_small_jump_is_adopted_sooner():
    clocks = Clocks(0)
    clocks.set(60_000)
    assert clocks.errors() == {(0, 60_000, 60_000)}
    clocks.advance(SETTLE_MS_MIN)
    assert clocks.errors() == {(60_000,) * 3}


@either_way
@pytest.mark.parametrize("restarted", [0, 1])
def test_a_process_that_starts_during_a_jump_learns_of_it(restarted, wrong_ms):
    clocks = Clocks(0, processes=2)
    clocks.set(wrong_ms)
    clocks.all[restarted] = clocks.new(restarted)
    clocks.advance()
    assert clocks.errors() == {(min(0, wrong_ms), wrong_ms, max(0, wrong_ms))}


def test_after_a_long_downtime_a_single_broker_waits_before_it_expires_data():
    clocks = Clocks(0)
    clocks.all[0].resume_from(NOW_MS - YEAR_MS)
    assert (clocks.all[0].earliest_ms(), clocks.warned()) == (None, [])
    clocks.advance(SETTLE_MS_MIN)
    assert clocks.errors() == {(0, 0, 0)}


def test_nothing_expires_or_is_due_until_a_majority_has_reported():
    clock = Clocks(0).new(0)
    clock.observe(1, clock.report())
    clock.observe(7, clock.report())  # removed since
    clock.observe(2, NO_TIME)
    clock.adopt(clock.decide([[1], [2]]))
    assert (clock.earliest_ms(), clock.due_ms()) == (None, UNKNOWN_MS)
    assert clock.decide([[1]]).time_ms == NOW_MS
    clock.on_step_down()
    assert clock.decide([[1]]) == NO_TIME


@either_way
def test_the_time_of_an_earlier_release_widens_the_range(wrong_ms):
    clock = Clocks(wrong_ms).new(0)
    clock.adopt(TimeRange(NOW_MS, UNKNOWN_MS, UNKNOWN_MS))
    assert [clock.earliest_ms(), clock.latest_ms()] == sorted((NOW_MS, NOW_MS + wrong_ms))
    assert clock.now_ms() == NOW_MS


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
