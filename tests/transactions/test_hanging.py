"""Transactions whose marker, or whose coordinator's state, an unclean election has lost."""

import asyncio
from contextlib import suppress

import pytest

from streambus_broker.coordinators.entries import (
    Entry,
    Key,
    Kind,
    Participant,
    ProducerValue,
    State,
    TransactionValue,
)
from streambus_broker.coordinators.txn import state as transactions
from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_TOPIC
from tests.support.slices import full_only
from tests.transactions.test_stale_metadata import (
    FULL,
    MOVED,
    node_of,
    play,
)

ID, HERE, OTHER = 1 << 32, Participant(1, "t", 0), Participant(2, "t", 1)
OPEN, COMMITTED, ABORTED = State


def known_with(state, epoch=0, partitions=(), producer=None):
    known = transactions.Transactions()
    if state is not None:
        value = TransactionValue(state, epoch, 0, 0, "", partitions, producer is not None)
        known.apply(Entry(transactions.key_of(ID), value))
    if producer is not None:
        known.apply(Entry(Key(Kind.PRODUCER, "name", ""), producer))
    return known


V1 = ProducerValue(ID, 0, 1000, 0, repeats_epoch=True)
V2 = V1.with_next_epoch(0, committed=True)


@pytest.mark.parametrize(
    ("known", "outcome"),
    [
        (known_with(OPEN, partitions=(HERE,)), OPEN),
        (known_with(COMMITTED, partitions=(HERE,)), OPEN),
        (known_with(COMMITTED), COMMITTED),
        (known_with(ABORTED), ABORTED),
        (known_with(COMMITTED, producer=V2), COMMITTED),
        (known_with(COMMITTED, producer=V1), ABORTED),
        (known_with(COMMITTED, 1, producer=V2.with_next_epoch(0, committed=True)), ABORTED),
    ],
)
def test_only_a_certain_commit_is_written_again(known, outcome):
    assert transactions.recover(known, ID, 0, HERE, 5) == (outcome, [])


def recovered(known):
    outcome, entries = transactions.recover(known, ID, 0, HERE, 5)
    for entry in entries:
        known.apply(entry)
    return outcome


def test_an_open_transaction_regains_its_partition():
    known = known_with(OPEN, partitions=(OTHER,))
    assert recovered(known) is OPEN
    assert known.by_id[ID].partitions == (OTHER, HERE)


@pytest.mark.parametrize("producer", [None, V1])
def test_the_rest_of_a_lost_transaction_cannot_commit(producer):
    known = known_with(None, producer=producer)
    assert recovered(known) is ABORTED
    with pytest.raises(RefusedError):
        transactions.add_to_transaction(known, ID, 0, [OTHER], "", 6, reused=producer is not None)


@pytest.mark.parametrize("commits", [True, pytest.param(False, marks=full_only)])
def test_a_marker_lost_in_an_unclean_election_is_written_again(commits):
    async def script(scene):
        cluster, hosts = scene.cluster, scene.cluster.hosts
        await scene.move(COORDINATION_TOPIC, range(MOVED + 1), scene.controller)
        await scene.admin.alter_topic("t", config={"min_insync_replicas": "1"})
        with suppress(KeyError):
            async with scene.producer.transaction() as transaction:
                await transaction.send("t", FULL, partition=0)
                await cluster.until(node_of(scene.new).logs["t", 0].transactions.open.copy, "batch")
                [number] = node_of(scene.new).logs["t", 0].transactions.open
                await asyncio.sleep(1)
                await hosts.stop(scene.new)
                if not commits:
                    raise KeyError
        await asyncio.sleep(3)
        assert await scene.admin.list_transactions() == []
        hosts.kill(scene.old, power_loss=False)
        hosts.start(scene.new)
        await asyncio.sleep(5)
        await scene.admin.elect_leaders(unclean=True)
        await scene.hears(scene.new, "t", 0, scene.new)
        known = node_of(scene.new).logs["t", 0].transactions
        assert number in known.open
        await cluster.until(lambda: not known.open, "the marker", within_s=12)
        assert known.is_aborted(number, 0) is not commits

    play(script, brokers=5)
