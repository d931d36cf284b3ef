"""Clusters whose hosts run several brokers."""

import asyncio

import pytest

from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.common_time import clock_sources
from streambus_broker.network.peers import PeerError
from streambus_broker.quorum import raft_transport
from streambus_client import TopicPartition
from streambus_client._addresses import Address
from streambus_client._network.metadata import count_hosts
from streambus_client.errors import BrokerError, InvalidArgumentError
from streambus_protocol import COORDINATION_TOPIC, HealthRequest, HealthResponse
from tests.support.layouts import crowding, sites
from tests.support.simulated_racks import Racks, margins, voters
from tests.support.slices import full_only

THREE_HOSTS = "-1 -2 -3 -1 -2 -3"
FOUR_HOSTS = "-1 -2 -3 -4 -1 -2 -4"


async def members(admin, host):
    return [each for each in (await admin.describe_cluster()).members if each.host_id == host]


async def wait_until_removed(admin, host):
    async with asyncio.timeout(30):
        while await members(admin, host):
            await asyncio.sleep(0.5)
    await asyncio.sleep(2)


@pytest.mark.parametrize(
    ("host", "to", "dead"),
    [pytest.param("-1", None, (), marks=full_only), ("-2", None, (2, 6)), ("-2", "-4", ())],
)
def test_a_removed_host_leaves_replicas_and_voters_on_distinct_hosts(host, to, dead):
    cluster = Racks(FOUR_HOSTS, founders=1)

    async def scenario(admin):
        leaving = {each.node_id for each in await members(admin, host)}
        await admin.reassign({TopicPartition("t", 0): (*leaving, 3)})
        await asyncio.sleep(1)
        for node in dead:
            cluster.kill(node)
        plan = await admin.remove_host(host, to=to, dry_run=True)
        assert {each.replaced_by for each in await members(admin, host)} == {-1}
        assert all(leaving.isdisjoint(each.after) for each in plan)
        assert await admin.remove_host(host, to=to) == plan
        await wait_until_removed(admin, host)
        voting = await voters(admin)
        assert (len(voting), crowding(cluster.layout, voting)) == (3, (0, 0))
        assert await margins(admin) == (True, None, set())
        assert [e.latest for e in (await admin.describe_topic("t")).partitions] == [1] * 6

    cluster.play(scenario)


def test_the_third_host_is_removed_only_at_a_lower_factor_and_takes_its_vote_along():
    cluster = Racks(THREE_HOSTS, founders=1)

    async def scenario(admin):
        with pytest.raises(BrokerError, match="no other host"):
            await admin.remove_host("-3")
        with pytest.raises(BrokerError, match="must be on another host"):
            await admin.remove_host("-3", to="-3")
        with pytest.raises(BrokerError, match="not being removed"):
            await admin.cancel_host_removal("-3")
        await admin.alter_cluster({"default_replication_factor": 2})
        for topic in ("t", COORDINATION_TOPIC):
            await admin.set_replication_factor(topic, 2)
        await admin.remove_host("-3")
        await wait_until_removed(admin, "-3")
        voting = await voters(admin)
        assert (len(voting), crowding(cluster.layout, voting)) == (2, (0, 0))

    cluster.play(scenario)


def test_an_unfinished_removal_keeps_every_broker_and_can_be_cancelled():
    cluster = Racks(FOUR_HOSTS)

    async def scenario(admin):
        await admin.create_topic("only", partitions=1, replication_factor=1)
        await admin.reassign({TopicPartition("only", 0): (4,)})
        await asyncio.sleep(1)
        cluster.kill(4)
        await asyncio.sleep(2)
        await admin.remove_host("-4")
        await asyncio.sleep(4)
        assert await admin.remove_host("-4") == ()
        assert [each.replicas for each in await members(admin, "-4")] == [1, 0]
        assert [each.after for each in await admin.cancel_host_removal("-4")] == [(4,)]
        assert [each.replaced_by for each in await members(admin, "-4")] == [-1, -1]

    cluster.play(scenario)


def test_a_host_in_maintenance_leads_nothing():
    async def scenario(admin):
        with pytest.raises(BrokerError, match="the hosts are -1, -2, -3"):
            await admin.alter_host("-9", "maintenance_on")
        for arguments in (("-1", "remove"), (None, "restart")):
            with pytest.raises(InvalidArgumentError):
                await admin.alter_host(*arguments)
        assert await admin.alter_host("-1", "maintenance_on") == (1, 4)
        assert {(e.state, e.leaders) for e in await members(admin, "-1")} == {("maintenance", 0)}
        await admin.alter_host("-1", "maintenance_off")
        await admin.elect_leaders()
        assert all(each.leaders for each in await members(admin, "-1"))

    Racks(THREE_HOSTS).play(scenario)


def test_a_spare_connection_is_probed_rarely_but_at_once_after_a_failed_request(monkeypatch):
    monkeypatch.setattr(raft_transport, "_SPARE_PROBES_PER_S", 0.4)  # every ten seconds
    cluster = Racks("-1 -2 -3 -1 -2")

    async def program():
        await asyncio.sleep(1)
        machine = cluster.machines[4]
        transport = machine.broker.quorum.transport
        voter, learner = transport.link(2), transport.link(5)
        for peer in (2, 5):
            cluster.simulation.network.silence(machine.name, cluster.machines[peer].name)
        await asyncio.sleep(3.5)
        assert (voter.closed.is_set(), learner.closed.is_set()) == (True, False)
        with pytest.raises(PeerError):
            await transport.request(5, HealthRequest(), HealthResponse, 0.5)
        await asyncio.sleep(1.5)
        assert (await transport.request(5, HealthRequest(), HealthResponse, 0.5)).broker_id == 5

    cluster.run(program)


def test_a_client_counts_consecutive_ports_as_one_host():
    one_host = [Address("a", port) for port in range(9092, 9096)]
    assert count_hosts(one_host) == 1
    assert count_hosts([*one_host, Address("b", 9093), Address("a", 9192)]) == 3


def test_a_host_has_one_clock_however_many_brokers_it_runs():
    brokers = [
        BrokerRecord(node, 1, b"", b"", "", 0, None, fenced=node in (1, 3, 5), host_id=host)
        for node, _, host in sites("-1 -1 -1 - -2")
    ]
    assert clock_sources(brokers) == [[2], [4], [5]]
