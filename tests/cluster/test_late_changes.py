"""An administrative change starts only while its caller waits for it."""

import asyncio
from contextlib import suppress

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, TopicPartition
from streambus_protocol import ApiKey, FrameFlags
from tests.support.late import carries


def is_confirmation(_source, _target, data):
    return data[:8] == bytes([0, 0, 0, 8, 0, ApiKey.HANDSHAKE, 0, FrameFlags.RESPONSE])


async def retention(admin, is_on=None):
    if is_on is not None:
        await admin.alter_topic("t", config={"retention_ms": "1" if is_on else "-1"})
    return (await admin.describe_topic("t")).config["retention_ms"] == "1"


async def compatibility(admin, is_on=None):
    if is_on is not None:
        await admin.schema_registry(
            "PUT", "/config", {"compatibility": "NONE" if is_on else "FULL"}
        )
    return (await admin.schema_registry("GET", "/config"))["compatibilityLevel"] == "NONE"


async def grant(admin, is_on=None):
    change = {} if is_on is None else {"user": "ann", "add" if is_on else "remove": ["read t"]}
    return bool((await admin.alter_grants(**change)).get("ann"))


async def deleted_group(admin, is_on=None):
    if is_on:
        await admin.delete_group("g")
    elif is_on is not None:
        await admin.reset_group("g", {TopicPartition("t", 0): 0})
    return not await admin.list_groups()


SWITCHES = {
    retention: ApiKey.ALTER_TOPICS,
    compatibility: ApiKey.SCHEMAS,
    grant: ApiKey.ALTER_GRANTS,
    deleted_group: ApiKey.ALTER_GROUP,
}


def run(scenario, brokers=1):
    cluster = SimulatedCluster(1, brokers=brokers)

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncAdmin(cluster.address, random=cluster.random) as other,
        ):
            await admin.create_topic("t", partitions=1)
            await deleted_group(other, False)
            await scenario(cluster.simulation.network, admin, other)

    cluster.run(program, limit_s=120)


@pytest.mark.parametrize("late", ["request", "confirmation"])
@pytest.mark.parametrize("switch", SWITCHES)
def test_late_change_does_not_undo_a_later_one(switch, late):
    async def scenario(network, admin, other):
        delay = network.delay_next(
            carries(SWITCHES[switch]) if late == "request" else is_confirmation
        )
        change = asyncio.create_task(switch(admin, True))
        while not delay.caught:
            await asyncio.sleep(0.005)
        delay.transport.fail(ConnectionResetError())
        assert await change
        await switch(other, False)
        delay.release()
        await asyncio.sleep(7)
        assert not await switch(other)

    run(scenario)


def test_late_change_does_not_undo_a_change_through_another_controller():
    async def scenario(network, admin, other):
        delay = network.delay_next(carries(ApiKey.ALTER_TOPICS))
        change = asyncio.create_task(retention(admin, True))
        await other.alter_member((await other.cluster()).controller % 3 + 1, "transfer")
        await asyncio.sleep(1)
        delay.transport.fail(ConnectionResetError())
        assert await change
        await retention(admin, False)
        delay.release()
        await asyncio.sleep(2)
        assert not await retention(other)

    run(scenario, brokers=3)


def test_cancelled_change_is_dropped_and_others_on_its_connection_are_applied():
    async def scenario(network, admin, other):
        network.delay_next(carries(ApiKey.ALTER_TOPICS), seconds=0.2)
        with suppress(TimeoutError):
            await asyncio.wait_for(retention(admin, True), 0.1)
        assert all(await asyncio.gather(grant(admin, True), compatibility(admin, True)))
        assert not await retention(other)

    run(scenario)


@pytest.mark.parametrize("seconds", [0.6, 6])
@pytest.mark.parametrize("switch", [retention, compatibility])
def test_change_succeeds_after_a_slow_confirmation(switch, seconds):
    async def scenario(network, admin, _other):
        delay = network.delay_next(is_confirmation, seconds=seconds)
        assert await switch(admin, True)
        assert delay.caught

    run(scenario)
