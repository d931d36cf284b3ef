"""`cluster_health` on simulated clusters: its responses match what clients experience."""

import asyncio
import re
from contextlib import suppress

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from streambus_client._health.codes import KINDS
from streambus_client.errors import BrokerUnreachableError, ClientError, TopicNotFoundError
from streambus_storage.testing import SimulatedFileSystem
from tests.repository.conftest import ROOT
from tests.support.slices import full_only, sliced


def run(cluster, scenario, **topic):
    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(
                cluster.address, delivery_timeout_ms=20_000, random=cluster.random
            ) as producer,
        ):
            await admin.create_topic("t", partitions=1, **topic)
            await producer.send("t", b"first")
            await asyncio.sleep(3)
            await scenario(admin, producer, (await admin.describe_topic("t")).partitions[0])

    cluster.run(program)


def answers(health):
    return health.can_write, health.can_read, health.can_lose_broker


def by_code(health):
    return {each.code: each for each in (*health.problems, *health.warnings)}


@pytest.mark.parametrize(
    ("brokers", "replicas", "warnings"),
    [
        (1, 1, {"single_broker"}),
        (2, 2, {"too_few_voters", "at_min_in_sync"}),
        (3, 1, {"at_min_in_sync"}),
        (3, 2, {"at_min_in_sync"}),
        (3, 3, set()),
    ],
)
def test_a_lack_of_redundancy_is_only_a_warning(brokers, replicas, warnings):
    async def scenario(admin, _producer, _place):
        health = await admin.cluster_health()
        assert health.healthy
        assert set(by_code(health)) == warnings
        assert answers(health) == (True, True, not warnings)

    run(SimulatedCluster(1, brokers=brokers), scenario, replication_factor=replicas)


@pytest.mark.parametrize(
    "fault",
    ["kill", pytest.param("pause", marks=full_only), pytest.param("isolate", marks=full_only)],
)
def test_one_failure_costs_the_margin_and_a_second_the_service(fault):
    cluster = SimulatedCluster(1)

    async def scenario(admin, producer, _place):
        getattr(cluster, fault)(1)
        await asyncio.sleep(10)
        health = await admin.cluster_health()
        assert answers(health) == (True, True, False)
        assert by_code(health)["broker_down"].brokers == (1,)
        await producer.send("t", b"second")
        getattr(cluster, fault)(2)
        await asyncio.sleep(10)
        began_s = cluster.now_s
        async with AsyncAdmin(cluster.address, random=cluster.random) as fresh:
            health = await fresh.cluster_health()
        assert cluster.now_s - began_s < 4
        assert answers(health) == (False, False, False)
        assert health.problems[0].code == "no_quorum"
        assert "streambus recover" in health.problems[0].remedy
        assert "quorum first" in by_code(health)["broker_down"].remedy
        for each in health.problems:
            assert "streambus cluster" not in each.remedy
            assert "Bring back broker 3" not in each.remedy

    run(cluster, scenario)


def test_brokers_that_reach_only_the_client_have_no_controller():
    cluster = SimulatedCluster(1)

    async def scenario(admin, _producer, _place):
        for pair in ((1, 2), (1, 3), (2, 3)):
            cluster.partition(*pair)
        await asyncio.sleep(10)
        health = await admin.cluster_health()
        assert answers(health) == (False, False, False)
        assert health.problems[0].code == "no_controller"
        cluster.heal()
        await asyncio.sleep(20)
        assert answers(await admin.cluster_health()) == (True, True, True)

    run(cluster, scenario)


def test_a_full_disk_prevents_writing_but_not_reading():
    cluster = SimulatedCluster(1, brokers=1, disk_free_bytes_min=4 << 20)

    async def scenario(admin, _producer, _place):
        await admin.reset_group("g", {TopicPartition("t", 0): 0})
        disk = cluster.machines[1].disk
        disk.capacity_bytes = disk.used_bytes + (2 << 20)
        await asyncio.sleep(5)
        health = await admin.cluster_health()
        assert answers(health) == (False, True, False)
        assert [each.code for each in health.problems] == ["leader_read_only", "disk_full"]

    run(cluster, scenario)


def test_replicas_out_of_sync_on_full_disks_get_the_remedy_for_full_disks():
    cluster = SimulatedCluster(1, disk_free_bytes_min=4 << 20)

    async def scenario(admin, _producer, place):
        for node in set(cluster.machines) - {place.leader}:
            disk = cluster.machines[node].disk
            disk.capacity_bytes = disk.used_bytes + (2 << 20)
        await asyncio.sleep(5)
        health = await admin.cluster_health()
        assert "under_min_in_sync" in by_code(health)
        assert all("enlarge the disk" in each.remedy for each in health.problems)

    run(cluster, scenario)


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_a_broker_can_fail_as_soon_as_health_says_so_after_a_disk_replacement(seed):
    cluster = SimulatedCluster(seed)

    async def scenario(admin, producer, _place):
        cluster.kill(2)
        await asyncio.sleep(2)
        cluster.machines[2].disk = SimulatedFileSystem()
        cluster.start(2)
        for _ in range(1000):
            if (await admin.cluster_health()).can_lose_broker:
                break
            await asyncio.sleep(0.02)
        else:
            pytest.fail("the cluster did not regain its redundancy")
        cluster.kill(3)
        await asyncio.sleep(10)
        assert answers(await admin.cluster_health()) == (True, True, False)
        await producer.send("t", b"second")

    run(cluster, scenario)


def test_a_transaction_without_its_coordinator_blocks_readers():
    cluster = SimulatedCluster(1, brokers=5, transaction_timeout_ms=25_000)

    async def scenario(admin, producer, place):
        others = sorted(set(cluster.machines) - {place.leader})[:3]
        await admin.reset_group("g", {TopicPartition("t", 0): 0})
        shards = (await admin.describe_topic("__coordination")).partitions
        await admin.reassign(
            {TopicPartition("__coordination", e.partition): others for e in shards}
        )
        await asyncio.sleep(5)
        with suppress(ClientError):  # it expires
            async with producer.transaction() as transaction:
                for _ in range(3):  # only full batches leave before the end
                    await transaction.send("t", bytes(600_000))
                await asyncio.sleep(20)
                young = await admin.cluster_health()
                for each in others[1:]:
                    cluster.kill(each)
                await asyncio.sleep(20)
                old = await admin.cluster_health()
                for each in others[1:]:
                    cluster.start(each)
        assert young.healthy
        assert "transaction_open" in by_code(young)
        assert by_code(old)["stable_offset_stuck"].partitions == (TopicPartition("t", 0),)
        assert "coordinator_unavailable" in by_code(old)
        await asyncio.sleep(30)
        assert (await admin.cluster_health()).healthy

    run(cluster, scenario, replication_factor=1)


def test_a_cluster_without_any_broker_is_unreachable():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(admin, _producer, _place):
        cluster.kill(1)
        with pytest.raises(BrokerUnreachableError):
            await admin.cluster_health()

    run(cluster, scenario)


def test_an_offline_partition_names_the_broker_that_its_election_awaits():
    cluster = SimulatedCluster(1)

    async def scenario(admin, _producer, place):
        cluster.kill(place.leader)
        await asyncio.sleep(10)
        health = await admin.cluster_health()
        assert answers(health) == (False, False, False)
        offline = by_code(health)["partition_offline"]
        assert (offline.brokers, offline.partitions) == ((place.leader,), (TopicPartition("t", 0),))
        assert "elect-unclean t 0" in offline.remedy
        await admin.create_topic("other", replication_factor=2)
        assert (await admin.cluster_health(["other"])).healthy
        with pytest.raises(TopicNotFoundError):
            await admin.cluster_health(["none"])
        cluster.start(place.leader)
        await asyncio.sleep(10)
        assert (await admin.cluster_health()).healthy

    run(cluster, scenario, replication_factor=1)


def test_a_new_leader_without_enough_replicas_reports_its_hidden_records():
    cluster = SimulatedCluster(1)

    async def scenario(admin, producer, place):
        await producer.send("t", b"acknowledged")
        cluster.kill(place.leader)
        await asyncio.sleep(5)
        health = await admin.cluster_health()
        assert answers(health) == (False, False, False)
        assert {"records_hidden", "under_min_in_sync"} <= set(by_code(health))
        assert (await admin.describe_topic("t")).partitions[0].latest == -1
        await admin.alter_topic("t", config={"min_insync_replicas": 1})  # the remedy
        await asyncio.sleep(5)
        assert answers(await admin.cluster_health()) == (True, True, False)
        assert (await admin.describe_topic("t")).partitions[0].latest == 2

    run(cluster, scenario, replication_factor=2)


def test_replicas_that_reach_only_the_controller_cannot_commit():
    cluster = SimulatedCluster(1)

    async def scenario(admin, producer, _place):
        others = sorted({1, 2, 3} - {(await admin.cluster()).controller})
        await admin.reassign({TopicPartition("t", 0): others})
        await asyncio.sleep(5)
        cluster.partition(*others)
        with pytest.raises(ClientError):
            await producer.send("t", b"stalls")
        health = await admin.cluster_health()
        assert answers(health) == (False, True, False)
        assert {"commit_stalled", "brokers_disconnected"} <= set(by_code(health))

    run(cluster, scenario)


def test_the_guide_lists_every_code():
    guide = (ROOT / "docs/operations/health.md").read_text(encoding="utf-8")
    assert re.findall(r"^\| `(\w+)` \|", guide, re.MULTILINE) == list(KINDS)


def test_a_second_cluster_among_the_addresses_is_a_problem():
    cluster = SimulatedCluster(1, brokers=1)
    other = SimulatedCluster(brokers=1, beside=cluster)

    async def scenario(_admin, _producer, _place):
        async with AsyncAdmin([cluster.address, other.address], random=cluster.random) as admin:
            for _ in range(2):  # before and after the client has learnt its cluster's id
                (problem,) = (await admin.cluster_health()).problems
                assert problem.code == "second_cluster"
                assert other.address in problem.message

    run(cluster, scenario)


def test_a_slow_disk_is_named():
    cluster = SimulatedCluster(1)

    async def scenario(admin, producer, place):
        cluster.machines[place.leader].sync_delay_s = 1.5
        await producer.send("t", b"slow")
        assert by_code(await admin.cluster_health())["slow_disk"].brokers == (place.leader,)

    run(cluster, scenario)
