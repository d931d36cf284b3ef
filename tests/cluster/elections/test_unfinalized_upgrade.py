"""The election rule also holds while upgraded brokers still run at cluster level 2."""

import asyncio
from functools import partial

import pytest

from streambus_broker.controller.election import NO_LEADER, LogEnd, is_complete
from streambus_broker.testing import SimulatedCluster
from streambus_storage.testing import SimulatedFileSystem
from tests.broker.matrices import diagonal
from tests.cluster.elections import test_data_loss as data_loss
from tests.cluster.elections import test_truncated_log as truncated
from tests.cluster.elections.test_truncated_log import LAST, fill, read_all, start
from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant


@pytest.fixture(autouse=True)
def _bootstrap_at_level_2():
    where = ("liveness.registration", "_bootstrap_command")
    with injected(Mutant("level-2", *where, "c.LEVEL_MAX", "2", effect="")):
        yield


@pytest.mark.parametrize(
    ("other_ends", "needed", "verdict"),
    [
        ((), 1, True),
        ((6,), 1, False),
        ((), 2, None),
        ((5,), 2, True),
        ((6,), 2, False),
        ((4, 6), 2, True),
        ((5,), 3, None),
        ((5, 6), 3, False),
    ],
)
def test_a_log_is_complete_if_it_wins_among_enough_logs(other_ends, needed, verdict):
    others = [LogEnd(broker, 0, end) for broker, end in enumerate(other_ends, 2)]
    assert is_complete(LogEnd(1, 0, 5), others, needed) is verdict


@diagonal
@pytest.mark.parametrize("all_lose_power", [False, True])
@pytest.mark.parametrize("factor", [2, 3])
def test_a_truncated_leader_copies_its_records_back(all_lose_power, factor):
    truncated.test_a_leader_that_lost_a_record_copies_it_back(0, all_lose_power, factor)


def test_a_truncated_follower_does_not_lead():
    """If it leaves the ISR before the sound follower compares logs, that one needs the leader."""

    async def program(cluster):
        leader, short, sound = (await fill(cluster, 3)).replicas
        for each in cluster.machines:
            cluster.kill(each, power_loss=True)
        truncated.lose_last_record(cluster, short)
        cluster.start(short)
        cluster.start(sound)
        await asyncio.sleep(10)
        record = truncated.partition(cluster, sound)
        if record.leader != sound:
            assert (record.leader, set(record.in_sync)) == (NO_LEADER, {leader, sound})
            cluster.start(leader)
        assert await read_all(cluster) == [b"first", LAST]
        return record.leader == sound

    elected = [each.run(partial(program, each)) for each in map(SimulatedCluster, range(8))]
    assert any(elected), "the sound follower leads if it compares logs first"


def test_a_truncated_log_waits_for_the_other_member():
    data_loss.test_truncated_log_waits_for_the_other_member(0)


def test_an_older_copy_does_not_lead():
    data_loss.test_a_truncated_epoch_that_returns_does_not_lead()


def test_replacing_the_lost_member_ends_the_wait():
    cluster = SimulatedCluster()

    async def program():
        sound, lost = (await fill(cluster, 2)).replicas
        cluster.kill(sound)
        cluster.kill(lost)
        cluster.start(sound)
        await asyncio.sleep(10)
        node = data_loss.node_of(cluster, sound)
        assert (node.state.cluster.level, node.registration) == (2, None)
        cluster.machines[lost].disk = SimulatedFileSystem()
        await start(cluster, [lost])
        assert await read_all(cluster) == [b"first", LAST]

    cluster.run(program)
