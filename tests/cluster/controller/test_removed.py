"""A broker that was removed while offline or isolated learns of its removal when it returns."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_broker.liveness.registration import RemovedBrokerError
from streambus_client import AsyncAdmin
from streambus_client.errors import ClientError
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.slices import full_only

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.quorum.metadata import MetadataQuorum
    from tests.cluster.hosts import Host

_TRIES_S = 20.0
_AWAY_S = 7.0  # a removed broker stays a member of the metadata group for five seconds


def _five() -> ScriptedCluster:
    return ScriptedCluster(7, fault_free_shape(voters=3, joined=2))


async def _replace(cluster: ScriptedCluster, old: int, new: int) -> None:
    """Replace a broker that is away, and wait until the others have forgotten it."""
    loop = cluster.simulation.loop
    async with AsyncAdmin(cluster.hosts.bootstrap, random=Random(1)) as admin:
        ends_s = loop.time() + _TRIES_S
        while loop.time() < ends_s:
            with contextlib.suppress(ClientError):
                await admin.replace_broker(old, new)
                break
            await asyncio.sleep(0.1)
    others = [each for each in cluster.hosts.all if each.node_id != old]
    await cluster.until(
        lambda: all(old not in each.node.state.brokers for each in others if each.node), "removed"
    )
    await asyncio.sleep(_AWAY_S)


def _gave_up(cluster: ScriptedCluster, host: Host) -> bool:
    """Whether a broker exited after its removal, was emptied, and rejoined."""
    return host.removed == 1 and cluster.has_session(host.node_id)


@pytest.mark.parametrize("gone", [3, pytest.param(4, marks=full_only)])
def test_broker_replaced_while_down_is_notified(gone: int) -> None:
    """3 is one of the first voters, 4 has joined."""
    cluster = _five()

    async def script() -> None:
        await cluster.ready()
        host = cluster.hosts.hosts[gone]
        cluster.hosts.kill(host, power_loss=False)
        await _replace(cluster, gone, 5)
        cluster.hosts.start(host)
        await cluster.until(lambda: _gave_up(cluster, host), "taken in anew", 40.0)

    cluster.run(script)


@pytest.mark.parametrize("gone", [pytest.param(3, marks=full_only), 4])
def test_broker_replaced_while_partitioned_is_notified(gone: int) -> None:
    cluster = _five()

    async def script() -> None:
        await cluster.ready()
        host = cluster.hosts.hosts[gone]
        for other in cluster.hosts.all:
            if other is not host:
                cluster.simulation.network.partition(host.name, other.name)
        await _replace(cluster, gone, 5)
        assert host.removed == 0
        cluster.simulation.network.heal()
        await cluster.until(lambda: _gave_up(cluster, host), "taken in anew", 40.0)

    cluster.run(script)


async def _soon(cluster: ScriptedCluster, holds: Callable[[], bool]) -> None:
    """Return as soon as the condition holds, before the cluster makes further progress."""
    ends_s = cluster.simulation.loop.time() + _TRIES_S
    while not holds():
        assert cluster.simulation.loop.time() < ends_s
        await asyncio.sleep(0.000_1)


async def _join_anew_and_be_cut_off(cluster: ScriptedCluster, host: Host) -> Host:
    """A broker rejoins, is a member of the group, and asks in vain to be registered.

    Returns:
        The controller, to which it could say so; all other voters are dead.
    """
    hosts, number = cluster.hosts, host.node_id
    hosts.kill(host, power_loss=False)
    await _replace(cluster, number, 5)

    def group() -> MetadataQuorum | None:
        return host.broker.quorum if host.removed == 1 and host.broker and host.node else None

    def hears() -> bool:
        found = group()
        return found is not None and found.controller is not None

    hosts.start(host)
    await _soon(cluster, hears)
    controller = cluster.controller()
    assert controller.broker is not None
    # Without the other voters, the controller can send its log but cannot register brokers.
    for voter in controller.broker.quorum.membership.voters:
        if voter != controller.node_id:
            hosts.kill(hosts.hosts[voter], power_loss=False)
    await asyncio.sleep(0.4)  # it sees that it is a member, and has asked to be registered
    found = group()
    assert found is not None
    assert number in found.membership.members()
    assert number not in controller.broker.quorum.state.brokers
    for other in hosts.all:
        if other is not host:
            cluster.simulation.network.partition(host.name, other.name)
    return controller


async def _remove(cluster: ScriptedCluster, node_id: int) -> None:
    loop = cluster.simulation.loop
    ends_s = loop.time() + _TRIES_S
    async with AsyncAdmin(cluster.hosts.bootstrap, random=Random(1)) as admin:
        while True:
            try:
                await admin.alter_member(node_id, "remove")
            except ClientError:
                assert loop.time() < ends_s
                await asyncio.sleep(0.1)
            else:
                return


def _leads(host: Host) -> bool:
    return bool(host.broker and host.node and host.broker.quorum.is_controller)


def test_broker_removed_before_registering_is_readmitted() -> None:
    """The broker's own log lists it as a member, but it receives no more messages."""
    cluster, gone = _five(), 4

    async def script() -> None:
        await cluster.ready()
        host = cluster.hosts.hosts[gone]
        controller = await _join_anew_and_be_cut_off(cluster, host)
        dead = [each for each in cluster.hosts.all if not each.alive]
        cluster.hosts.kill(controller, power_loss=False)
        for each in dead:  # they lead without it, so its pending requests are lost
            cluster.hosts.start(each)
        await cluster.until(lambda: any(map(_leads, dead)), "another controller")
        cluster.hosts.start(controller)
        await _remove(cluster, gone)
        cluster.simulation.network.heal()
        await cluster.until(lambda: cluster.has_session(gone), "taken in once more", 40.0)
        assert host.removed == 1

    cluster.run(script)


def test_removed_broker_does_not_wait_for_its_followers() -> None:
    """They have nothing to follow there any more, and ask all the same until it is gone."""
    cluster = ScriptedCluster(7, fault_free_shape(voters=3, joined=1))
    at_s: dict[str, float] = {}

    def heard(host: Host, operation: str, event: str) -> None:
        if host.node_id == 2 and operation in ("fail", "stop"):
            at_s.setdefault(operation, cluster.simulation.loop.time())
        del event

    async def script() -> None:
        await cluster.ready()
        cluster.hosts.heard = heard
        async with AsyncAdmin(cluster.hosts.bootstrap, random=Random(1)) as admin:
            await admin.create_topic("t", partitions=6, replication_factor=3)
            await asyncio.sleep(1.0)
            assert 2 in {one.leader for one in (await admin.describe_topic("t")).partitions}
            await admin.replace_broker(2, 4)
        await cluster.until(lambda: "stop" in at_s, "ended")
        # One wait of a follower, half a second, may be under way; the shutdown may take a second.
        assert at_s["stop"] - at_s["fail"] < 0.7

    cluster.run(script)


def test_unreachable_peers_do_not_imply_removal() -> None:
    """A broker keeps waiting if it is alone, or if its peers know no controller."""
    cluster = _five()

    async def script() -> None:
        await cluster.ready()
        for number in (1, 2, 4, 5):
            cluster.hosts.kill(cluster.hosts.hosts[number], power_loss=False)
        await asyncio.sleep(5.0)
        for number in (4, 5):  # learners cannot be elected
            cluster.hosts.start(cluster.hosts.hosts[number])
        await asyncio.sleep(10.0)
        for number in (1, 2):
            cluster.hosts.start(cluster.hosts.hosts[number])
        await cluster.ready()
        assert not any(each.removed for each in cluster.hosts.all)

    cluster.run(script)


def test_error_includes_a_remedy() -> None:
    assert str(RemovedBrokerError(3)) == (
        "broker 3 was removed from this cluster; to add it again, empty its data directory and"
        " start it with --join, under this node id or another one"
    )


@pytest.mark.parametrize("gone", [3, 4])
def test_removed_broker_gets_no_more_connections(gone: int) -> None:
    """All brokers except the controller kept connecting to it until they restarted."""
    cluster = _five()

    async def script() -> None:
        await cluster.ready()
        host = cluster.hosts.hosts[gone]
        cluster.hosts.kill(host, power_loss=False)
        await _replace(cluster, gone, 5)
        groups = [each.broker.quorum for each in cluster.hosts.all if each.broker is not None]
        assert len(groups) == 4
        await cluster.until(
            lambda: all(gone not in group.transport._addresses for group in groups), "forgotten"
        )

    cluster.run(script)
