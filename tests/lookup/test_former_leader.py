"""A leader that has not heard of its successor, and still has its lease, answers no lookup."""

import asyncio

import pytest

from streambus_client import TopicPartition
from streambus_protocol import CreateTopicsRequest, ErrorCode, NewTopic
from tests.cluster.mutant_injection import injected
from tests.links.sites import TOPIC
from tests.lookup.raw import (
    INDEXED,
    ask,
    attempt,
    broker_of,
    get,
    leader,
    log_of,
    put,
    running,
    simulated,
)
from tests.remote.support import until
from tests.support.seeded_bugs import Mutant

BUGS = [
    Mutant("lookup-trusts-lease", "lookup.confirmation", "Confirmation.covers",
           "age_s < _VALID_S", "True", "a leader answers although it may have been replaced"),
    Mutant("successor-leads-at-once", "partitions.roles", "ReplicaRoles._awaits_predecessor",
           "return remaining_s > 0", "return False", "a write precedes the end of a confirmation"),
]  # fmt: skip


def controller_of(site):
    return next(key for key, each in site.machines.items() if each.broker.quorum.is_controller)


async def move(site, *replicas):
    await site.admin.reassign({TopicPartition(TOPIC, 0): replicas})
    await until(lambda: broker_of(site).node.state.partition(TOPIC, 0).replicas == replicas)


async def move_away(site, successor):
    await site.admin.reassign({TopicPartition(TOPIC, 0): (successor,)})


async def turn_off_and_move(site, successor):
    await site.admin.alter_topic(TOPIC, config={"key_index": False})
    await move_away(site, successor)


async def create_again_without_index(site, successor):
    await create_again(site, successor, "false")


async def create_again(site, successor, key_index="true"):
    await site.admin.delete_topic(TOPIC)
    topic = NewTopic(TOPIC, 1, 1, {"key_index": key_index}, assignments=((successor,),))
    response = await ask(site, CreateTopicsRequest((topic,), 1000, validate_only=False), successor)
    assert not response.topics[0].error


def replace_the_leader(change):
    @simulated(brokers=3)
    async def story(site):
        successor = controller_of(site)
        former, other = set(site.machines) - {successor}
        await move(site, former, successor, other)
        await site.admin.elect_leaders()
        await until(lambda: leader(site) == former)
        await put(site, {b"k": b"old"})
        await asyncio.sleep(1)
        assert await get(site, b"k") == [b"old"]
        site.partition(former, successor)
        site.partition(former, other)
        await change(site, successor)
        await put(site, {b"k": b"new"})
        assert not broker_of(site, former).node.is_lease_expired()
        [found] = await attempt(site, b"k", node_id=former)
        assert found.error == ErrorCode.NOT_LEADER, "stale"
        if log_of(site).settings.key_index:
            assert await get(site, b"k") == [b"new"]

    story()


@pytest.mark.parametrize(
    "change", [move_away, turn_off_and_move, create_again, create_again_without_index]
)
def test_a_former_leader_refuses_once_its_successor_has_acknowledged_a_write(change):
    replace_the_leader(change)


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_each_of_the_two_rules_is_needed(bug):
    with injected(bug), pytest.raises(AssertionError, match="stale"):
        replace_the_leader(move_away)


@simulated(brokers=3)
async def test_steady_lookups_never_wait_for_the_controller_and_idle_brokers_ask_nothing(site):
    await put(site, {b"k": b"v"})
    assert await get(site, b"k") == [b"v"]
    confirmation = broker_of(site).lookups._confirmation
    for _ in range(50):
        assert confirmation.covers(broker_of(site).node.steady_s())
        await asyncio.sleep(0.02)
    await asyncio.sleep(0.1)
    confirmed_s = confirmation._confirmed_s
    await asyncio.sleep(5)
    assert confirmation._confirmed_s == confirmed_s
    [found] = await attempt(site, b"k")
    assert (found.error, found.value) == (0, b"v")


@simulated(brokers=3)
async def test_lookups_resume_after_the_controller_is_replaced(site):
    controller = controller_of(site)
    await move(site, *(set(site.machines) - {controller}))
    await put(site, {b"k": b"v"})
    site.kill(controller)
    assert await get(site, b"k") == [b"v"]
    assert len(running(site)) == 2


@simulated(brokers=3)
async def test_the_first_leader_of_a_new_topic_does_not_wait(site):
    """It would drop the records of a producer with ``acks=0``."""
    await site.admin.create_topic("new", partitions=3, config=INDEXED)
    await asyncio.sleep(0.02)
    for number in range(3):
        assert broker_of(site, leader(site, number, "new")).node.replica("new", number).leading
