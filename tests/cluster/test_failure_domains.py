"""Clusters in racks and on hosts: they repair themselves, and survive a lost domain."""

import asyncio
import re
from urllib.request import urlopen

import pytest

from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster, restore_topics
from streambus_broker.recovery.plan import make_plan
from streambus_client import Admin, AsyncAdmin, AsyncImporter, TopicPartition
from streambus_client.errors import ClientError
from streambus_protocol import COORDINATION_TOPIC
from streambus_storage.testing import SimulatedFileSystem
from tests.cluster.conftest import Cluster
from tests.links.sites import TOPIC, Site
from tests.recovery.support import survivor_on
from tests.support.command_line import streambus
from tests.support.layouts import crowding, sites
from tests.support.ports import free_ports
from tests.support.simulated_backups import URL, planned
from tests.support.simulated_racks import Racks, margins, voters
from tests.support.slices import full_only
from tests.support.waiting import wait_until
from tests.upgrades.releases import two_releases, upgraded


@pytest.mark.parametrize("founders", [1, pytest.param(3, marks=full_only)])
def test_each_rack_can_be_lost_whatever_the_order_of_joining(founders):
    cluster = Racks("a a b b c c", founders=founders)

    async def scenario(admin):
        for rack in ((1, 2), (3, 4), (5, 6)):
            assert len(await voters(admin) & set(rack)) == 1
            assert await margins(admin) == (True, True, set())
            for node in rack:
                cluster.kill(node, power_loss=True)
            await asyncio.sleep(5)
            await cluster.write(admin)
            await admin.create_topic(f"during-{rack[0]}", partitions=2)
            assert (await admin.cluster_health()).can_lose_rack is False
            for node in rack:
                cluster.start(node)
            await asyncio.sleep(5)

    cluster.play(scenario)


def test_changed_racks_move_voters_and_the_coordination_log():
    cluster = Racks("a b c a b c", founders=1)

    async def scenario(admin):
        await cluster.relabel("a a b b c c")
        assert crowding(cluster.layout, await voters(admin)) == (0, 0)
        assert await cluster.worst(admin, COORDINATION_TOPIC) == (0, 0)
        assert await cluster.worst(admin, "t") == (0, 1)
        assert await margins(admin) == (True, False, {"replicas_share_rack"})
        assert "cluster rebalance" in (await admin.cluster_health()).warnings[0].remedy
        await admin.rebalance()
        await asyncio.sleep(4)
        assert await cluster.worst(admin, "t") == (0, 0)

    cluster.play(scenario)


def test_a_replacement_in_another_rack_keeps_everything_spread():
    cluster = Racks("a b c a b c")

    async def scenario(admin):
        cluster.kill(3)
        await asyncio.sleep(3)
        await admin.replace_broker(3, 4)
        await asyncio.sleep(8)
        assert await voters(admin) == {1, 2, 6}
        assert await cluster.worst(admin, "t") == (0, 0)

    cluster.play(scenario)


def test_a_founder_that_lost_its_vote_can_get_a_new_disk():
    cluster = Racks("a a b c")

    async def scenario(admin):
        (node,) = {1, 2} - (before := await voters(admin))
        cluster.kill(node)
        await asyncio.sleep(3)
        cluster.machines[node].disk = SimulatedFileSystem()
        cluster.start(node)
        await asyncio.sleep(10)
        assert await voters(admin) == before
        assert (await admin.cluster_health()).can_lose_broker

    cluster.play(scenario)


@pytest.mark.parametrize(
    ("layout", "voter_count", "factor", "expected"),
    [
        ("- - -", 3, 3, (True, None, set())),
        ("a a a a b c", 3, 3, (True, True, set())),
        ("a a a b", 3, 3, (True, False, {"too_few_racks"})),
        ("a b c -", 3, 3, (True, False, {"rack_missing"})),
        ("-1 -1 -1", 1, 1, (False, None, {"single_host"})),
        ("-1 -1 -2 -2", 1, 2, (False, None, {"too_few_voters", "at_min_in_sync"})),
        ("-1 -1 -1 -2 -3", 3, 3, (True, None, set())),
    ],
)
def test_voters_default_replication_and_health_count_domains(layout, voter_count, factor, expected):
    async def scenario(admin):
        assert len(await voters(admin)) == voter_count
        assert {len(e.replicas) for e in (await admin.describe_topic("t")).partitions} == {factor}
        assert await margins(admin) == expected

    Racks(layout, founders=1).play(scenario)


def test_only_explicit_choices_share_a_host_and_health_reports_them():
    async def scenario(admin):
        with pytest.raises(ClientError, match="3 hosts may take replicas"):
            await admin.create_topic("wide", replication_factor=4)
        with pytest.raises(ClientError, match="3 hosts may take replicas"):
            await admin.set_replication_factor("t", 4)
        with pytest.raises(ClientError, match="no other host"):
            await admin.replace_broker(3, 4)
        await admin.reassign({TopicPartition("t", 0): (1, 2, 4)})
        await admin.alter_member(4, "promote")
        await asyncio.sleep(3)
        assert await margins(admin) == (False, None, {"replicas_share_host", "voters_share_host"})

    Racks("-1 -2 -3 -1").play(scenario)


def test_a_demoted_broker_gets_no_vote_back():
    async def scenario(admin):
        await admin.alter_member(3, "demote")
        await admin.set_replication_factor("t", 2)
        await admin.reassign({TopicPartition("t", 0): (1, 4)})
        await asyncio.sleep(6)
        assert await voters(admin) == {1, 2, 4}
        assert (await margins(admin))[2] >= {"voters_share_rack", "replicas_misplaced"}

    Racks("a b c a").play(scenario)


def test_an_upgraded_cluster_learns_its_hosts_and_repairs_itself():
    cluster = Racks("-1 -1 -2 -3")

    async def scenario(admin):
        assert await voters(admin) == {1, 2, 3}
        assert await cluster.worst(admin, COORDINATION_TOPIC) == (1, 1)
        for node, machine in cluster.machines.items():
            cluster.kill(node)
            cluster.start(node)
            upgraded.add(machine.process)
            await asyncio.sleep(4)
        await admin.alter_cluster({"level": 7})
        await asyncio.sleep(6)
        assert crowding(cluster.layout, await voters(admin)) == (0, 0)
        assert await cluster.worst(admin, COORDINATION_TOPIC) == (0, 0)
        await cluster.write(admin)

    with two_releases(6):
        cluster.play(scenario)


@pytest.mark.parametrize(
    ("layout", "expected"), [("a b c a a b c", {1, 6, 7}), ("-1 -2 -3 -1 -1 -1 -1", {1})]
)
def test_a_recovery_chooses_voters_by_the_rule(layout, expected):
    cluster = Racks(layout)

    async def scenario(_admin):
        for node in cluster.machines:
            cluster.kill(node)
        disks = (cluster.machines[node].disk for node in (1, 4, 5, 6, 7))
        assert set(make_plan(survivor_on(e).survey for e in disks).membership.voters) == expected

    cluster.play(scenario)


@pytest.mark.parametrize("route", ["cluster", pytest.param("topics", marks=full_only), "link"])
def test_restores_and_links_put_one_replica_on_a_host(route):
    cluster = Racks("-1 -1 -2")
    source = Site(beside=cluster)

    async def copy(admin, importer):
        if route == "link":
            await admin.create_link("source", source.address)
            return
        await source.admin.start_backup(URL)
        await asyncio.sleep(12)
        place = Repository(URL, source.bucket, None)
        at_ms = (await source.admin.backup_status()).last_ms
        if route == "cluster":
            await restore_cluster(place, await planned(place, at_ms), admin, importer, int)
        else:
            plan = await planned(place, at_ms, [TOPIC])
            await restore_topics(place, plan, admin, importer, {TOPIC: TOPIC}, int)

    async def program():
        async with (
            source.connected(),
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncImporter(cluster.address, random=cluster.random) as importer,
        ):
            await source.admin.create_topic(TOPIC, partitions=4, replication_factor=3)
            await source.write(b"x")
            await copy(admin, importer)
            await asyncio.sleep(4)
            partitions = (await admin.describe_topic(TOPIC)).partitions
            assert {len(each.replicas) for each in partitions} == {2}
            assert partitions[0].latest == 1
            assert await cluster.worst(admin, TOPIC) == (0, 0)

    cluster.run(program)


def test_the_command_line_and_the_console_report_a_shared_domain(tmp_path, request):
    http, *ports = free_ports(6)
    cluster = Cluster(tmp_path, ports)
    request.addfinalizer(cluster.stop_all)
    cluster.voters = ",".join(cluster.voters.split(",")[:3])
    for node, rack, host in sites("a1 b c a2 a1"):
        more = {"voters": "", "join": cluster.addresses[0]} if node > 3 else {}
        more["http"] = f"127.0.0.1:{http}" if node == 1 else "off"
        cluster.start(node, cluster.config(node, rack=rack, host_id=host or "", **more))
    cluster.wait_ready()
    with Admin(cluster.bootstrap) as admin:
        admin.create_topic("t", partitions=1)

    def assign(replicas):
        done = streambus("topic", "alter", "t", "--assignment", replicas, address=cluster.bootstrap)
        assert done.returncode == 0, done.stderr
        return re.findall(rb"would share a (\w+)", done.stderr)

    def can_lose_rack():
        with urlopen(f"http://127.0.0.1:{http}/console/", timeout=30) as page:
            return re.findall(rb"Can lose a rack: <b[^>]*>(\w+)", page.read())

    assert assign("0:1,2,3") == []
    wait_until(lambda: can_lose_rack() == [b"yes"])
    assert assign("0:1,2,4") == [b"rack"]
    wait_until(lambda: can_lose_rack() == [b"no"])
    assert assign("0:1,2,5") == [b"host"]
