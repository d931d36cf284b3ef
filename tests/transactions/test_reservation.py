"""A busy producer's next transaction is opened in advance, and nothing else changes by that."""

from __future__ import annotations

import asyncio
import random

import pytest

from streambus_broker.coordinators.entries import State
from streambus_broker.coordinators.txn.reservation import next_transaction
from streambus_client import AsyncAdmin, AsyncProducer
from tests.cluster.calm import ScriptedCluster
from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant
from tests.transactions.test_interleavings import orders
from tests.transactions.world import Message, World

MUTANTS = [
    Mutant(
        "reserved-is-latest",
        "coordinators.txn.state",
        "Transactions._apply",
        "self._reserved if value.reserved else self._latest",
        "self._latest",
        "a producer that asks again hears that its committed transaction was aborted",
    ),
    Mutant(
        "withdraws-what-is-used",
        "coordinators.txn.reservation",
        "Reservations.partitions_added",
        "self.unused.pop(transaction_id, None)",
        "self.unused.get(transaction_id)",
        "a partition holds a transaction that its coordinator has deleted",
    ),
]


def reserved() -> World:
    """The second commit has just reserved the third transaction; its response is lost."""
    world = World(4)
    while not world.reservations.unused:
        world.apply_event(("deliver", 0))
    world.messages = [each for each in world.messages if each.kind != "ended"]
    world.messages.append(Message("end", world.current, -1, (True,)))
    return world


def random_run(seed: int) -> World:
    """From a reservation on, let anything happen in any order; then let everything arrive."""
    rng, world = random.Random(seed), reserved()
    for _ in range(50):
        happens = world.events()
        usual = [event for event in happens if event[0] == "deliver"]
        world.apply_event(rng.choice(usual if usual and rng.random() < 0.8 else happens))
    world.quiesce()
    return world


def test_partitions_are_added_to_a_reserved_transaction_without_a_write() -> None:
    world = reserved()
    third = next_transaction(world.current)
    while not all(each.holds(third or 0) for each in world.partitions):
        before, kind = len(world.log), world.messages[0].kind
        world.apply_event(("deliver", 0))
        assert kind != "enlist" or len(world.log) == before
    world.quiesce()
    assert list(world.answered.values()) == [State.COMMITTED] * 4


def test_no_order_of_events_breaks_a_reserved_transaction() -> None:
    worlds = list(orders(reserved(), 3))
    for world in worlds:
        world.copy().quiesce()
    assert len(worlds) > 100


def test_long_runs() -> None:
    outcomes = [state for seed in range(300) for state in random_run(seed).answered.values()]
    assert outcomes.count(State.ABORTED) > 50


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises(AssertionError, match=r"told wrong|nobody knows"):
        for seed in range(300):
            random_run(seed)


def test_a_reservation_is_not_shown_and_ends_by_itself() -> None:
    cluster = ScriptedCluster(3)
    address = cluster.hosts.bootstrap

    def reservations() -> int:
        return sum(
            value.reserved
            for host in cluster.hosts.all
            for coordinator in (host.broker.coordinators._serving() if host.broker else ())
            for value in coordinator.shard.transactions.by_id.values()
        )

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(address, random=random.Random(1)) as admin,
            AsyncProducer(address, random=random.Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1)

            async def transact(count: int) -> None:
                for _ in range(count):
                    async with producer.transaction() as transaction:
                        await transaction.send("t", b"x")

            await transact(1)
            assert not reservations()
            await transact(3)
            assert all(each.state != "open" for each in await admin.list_transactions())
            assert reservations() == 1
            await cluster.until(lambda: not reservations(), "the withdrawal", within_s=1.0)

            await transact(2)  # a successor lets this reservation time out
            for host in cluster.hosts.all:
                cluster.hosts.kill(host, power_loss=True)
                cluster.hosts.start(host)
            await asyncio.sleep(12)
            assert reservations() == 1
            await transact(1)
            assert not reservations()

    cluster.run(script)
