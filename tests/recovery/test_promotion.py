"""What a forced promotion leaves behind is announced, and never misread."""

import asyncio

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, AsyncConsumer, TopicPartition
from tests.links.sites import LINK, TOPIC, create_linked_topic, two_sites
from tests.links.test_schemas import listed, register
from tests.support.command_line import streambus
from tests.support.waiting import wait_until


async def promote_without_the_credit(east, west, *, atomic):
    """Return the records that the promotion keeps, and those that the reversal saves."""
    await east.admin.create_topic(TOPIC, partitions=2, replication_factor=1)
    await east.admin.reassign({TopicPartition(TOPIC, n): [n + 1] for n in range(2)})
    await asyncio.sleep(3)
    await west.admin.create_link(LINK, east.address, atomic=atomic)
    await west.caught_up()
    east.simulation.network.partition(east.machines[2].name, west.machines[1].name)
    async with east.producer.transaction() as transaction:
        await transaction.send(TOPIC, b"debit", partition=0)
        await transaction.send(TOPIC, b"credit", partition=1)
    await asyncio.sleep(2)
    await west.admin.promote_link(LINK, now=True)
    east.heal()
    await east.admin.reverse_link(LINK, west.address)
    [topic] = (await east.caught_up()).topics
    return await west.values(), east.truncated_values(topic)


@two_sites(east_brokers=3)
async def test_a_reversal_saves_the_missing_part_of_a_transaction(east, west):
    assert await promote_without_the_credit(east, west, atomic=False) == ([b"debit"], [b"credit"])


@two_sites(east_brokers=3)
async def test_an_atomic_link_keeps_no_debit_without_its_credit(east, west):
    assert await promote_without_the_credit(east, west, atomic=True) == ([], [b"debit", b"credit"])


@two_sites(west_brokers=3)
async def test_offsets_of_a_transaction_wait_for_its_output(east, west):
    await east.admin.create_topic("out", partitions=1)
    await create_linked_topic(east, west, b"first", b"second")
    await west.admin.alter_topic("out", config={"min_insync_replicas": 3})

    async def process(consumer):
        async with east.producer.transaction(consumer) as transaction:
            [record] = await consumer.poll(max_records=1, timeout=10)
            await transaction.send("out", record.value)
        await asyncio.sleep(5)

    async with AsyncConsumer(
        east.address, TOPIC, group="g", start="earliest", random=east.random
    ) as consumer:
        await process(consumer)
        assert await west.offset("g") == 1
        west.machines[3].kill(power_loss=False)  # "out" now takes no records
        await asyncio.sleep(5)
        await east.commit("plain", 2)
        await process(consumer)
    assert (await west.offset("g"), await west.offset("plain")) == (1, 2)
    west.start(3)
    await asyncio.sleep(10)
    assert await west.values("out") == [b"first", b"second"]
    assert await west.offset("g") == 2


def test_schemas_keep_their_ids_and_the_command_names_what_is_not_copied():
    with (
        EmbeddedBroker() as one,
        EmbeddedBroker() as two,
        Admin(one.address) as east,
        Admin(two.address) as west,
    ):
        east.create_topic(TOPIC, partitions=1)
        copied = register(east, "orders-value", "Order")
        done = streambus("link", "create", LINK, "--from", one.address, address=two.address)
        assert done.returncode == 0
        assert b"grants" in done.stderr
        assert b"--atomic" in done.stderr
        wait_until(lambda: listed(west))
        done = streambus("link", "promote", LINK, "--now", "--yes", address=two.address)
        assert done.returncode == 0
        assert b"grants" in done.stderr
        assert b"transaction" in done.stderr
        assert b"--atomic" in done.stderr
        assert [each["id"] for each in listed(west)] == [copied]
        assert register(east, "a-value", "Stranded") != register(west, "a-value", "New")
