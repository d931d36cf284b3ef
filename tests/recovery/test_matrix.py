"""Every recovery against every layer: the table of docs/design/cluster/consistency.md.

One workload runs through each recovery; each test checks one layer of the outcome.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace

import pytest

from streambus_broker.controller.commands import ChangeSchemas
from streambus_broker.controller.schemas import SchemaRecord, SubjectRecord, VersionRecord
from streambus_client import AsyncConsumer, AsyncProducer, ClientError
from streambus_client.errors import OffsetOutOfRangeError
from tests.links.sites import TOPIC, send_now
from tests.recovery.recoveries import (
    AT_RISK,
    CREDITS,
    RECOVERIES,
    AtomicPromotion,
    ForcedPromotion,
    LoneRepair,
    Restore,
    UncleanElection,
    node_of,
)
from tests.remote.support import TIERED, start_tiering, until_remote
from tests.support.slices import IS_FULL

SAFE = [b"safe", b"safe debit"]
NEW = [b"new %d" % number for number in range(10)]
"""More than were lost: no stale offset is out of range."""
DEBIT = b"at risk debit"
TIERED_IN_CI = (Restore, ForcedPromotion, UncleanElection, LoneRepair)
"""CI runs each recovery once: these with tiered storage, and the others without."""


async def register(site, name):
    """Register a schema without the registry's parser, which is a real process."""
    node = node_of(site)
    number = node.state.schemas.next_id
    record = SchemaRecord(number, "AVRO", name.encode(), '"int"')
    subjects = {f"{name}-value": SubjectRecord((VersionRecord(1, number),), 2)}
    assert await site.machines[1].broker.quorum.propose(
        ChangeSchemas(node.state.schemas.revision, (record,), subjects, number + 1)
    )
    return number


def consumer_of(site, **options):
    return AsyncConsumer(site.address, TOPIC, start="earliest", random=site.random, **options)


async def drain(consumer):
    values = []
    while records := await consumer.poll(timeout=4):
        values += [each.value for each in records]
    return values


async def before_the_checkpoint(site, seen):
    await site.admin.alter_cluster({"default_retention_ms": -1})
    for topic in (TOPIC, CREDITS):
        await site.admin.create_topic(topic, partitions=1)
    await site.commit("behind", 0)
    await seen.recovery.prepare()
    await site.write(SAFE[0])
    async with site.producer.transaction() as transaction:
        await transaction.send(TOPIC, SAFE[1])
        await transaction.send(CREDITS, b"safe credit")
    async with site.aborted(b"aborted"):
        pass
    await site.commit("behind", 1)
    await site.commit("ahead", 1)
    seen.schema_ids = {"safe": await register(site, "safe")}
    await site.admin.alter_grants("ann", add=["read orders", "write orders"])
    await asyncio.sleep(1)


async def move_to_the_store(site):
    """Leave all records so far only in the store; the records at risk will not get there."""
    await start_tiering(site)
    for topic in (TOPIC, CREDITS):
        await site.admin.alter_topic(topic, config=TIERED)
        await until_remote(site, topic, (await site.admin.offsets(topic))[0].latest)
    await site.admin.alter_topic(TOPIC, config={"local_retention_bytes": 1 << 20})


async def workload(seen, stack):
    recovery = seen.recovery
    site = recovery.site
    await before_the_checkpoint(site, seen)
    if recovery.tiered:
        await move_to_the_store(site)
    await recovery.checkpoint()

    await site.write(*AT_RISK)
    await site.commit("ahead", (await site.admin.offsets(TOPIC))[0].latest)
    seen.schema_ids["at-risk"] = await register(site, "at-risk")
    await site.admin.alter_grants("ann", remove=["write orders"])
    running = {
        "plain": consumer_of(site, out_of_range="latest"),
        "member": consumer_of(site, out_of_range="latest", group="running"),
        "strict": consumer_of(site),
    }
    for each in running.values():
        assert await drain(await stack.enter_async_context(each)) == SAFE + AT_RISK
    await running["member"].commit()
    writer = AsyncProducer(site.address, random=site.random, delivery_timeout_ms=30_000)
    await stack.enter_async_context(writer)
    seen.is_committed, after = False, None
    with suppress(ClientError):
        async with writer.transaction() as transaction:
            await send_now(transaction, DEBIT)
            after = await recovery.recover()
            await transaction.send(CREDITS, b"late credit")
        seen.is_committed = True
    assert after is not None
    await asyncio.sleep(1)  # a quick second commit would reserve an empty, open transaction
    async with (writer if after is site else after.producer).transaction() as transaction:
        await transaction.send(CREDITS, b"new credit")

    await after.write(*NEW[:5])  # in the same cluster, it has written the records at risk
    async with AsyncProducer(after.address, acks="all", random=site.random) as producer:
        for value in NEW[5:]:
            await producer.send(TOPIC, value)
    await asyncio.sleep(11)
    seen.running = {}
    for name, each in running.items() if after is site else ():
        try:
            seen.running[name] = await drain(each)
        except OffsetOutOfRangeError as error:
            seen.running[name] = error
    if recovery.tiered and after is site:  # uploads continue
        await move_to_the_store(site)
    await observe(after, seen)


async def observe(site, seen):
    seen.orders, seen.credits = await site.values(), await site.values(CREDITS)
    seen.open_transactions = await site.admin.list_transactions()
    seen.groups = {}
    for group in ("behind", "ahead"):
        async with consumer_of(site, group=group) as consumer:
            seen.groups[group] = await drain(consumer)
    seen.schema_ids["new"] = await register(site, "new")
    await asyncio.sleep(1)
    seen.state = node_of(site).state
    seen.config = (await site.admin.describe_topic(TOPIC)).config


@pytest.fixture(scope="module", params=["local", "tiered"])
def tiered(request):
    return request.param == "tiered"


@pytest.fixture(scope="module", params=RECOVERIES, ids=lambda each: each.__name__)
def seen(request, tiered):
    is_in_slice = tiered == (request.param in TIERED_IN_CI)
    if not (is_in_slice or IS_FULL):
        pytest.skip("needs STREAMBUS_TEST_FULL=1")
    recovery = request.param(tiered=tiered)
    found = SimpleNamespace(recovery=recovery)

    async def program():
        async with AsyncExitStack() as stack:
            for site in filter(None, (recovery.site, recovery.spare)):
                await stack.enter_async_context(site.connected())
            await workload(found, stack)

    recovery.site.run(program, limit_s=600)
    return found


def test_records(seen):
    old = [each for each in seen.orders if each not in (*NEW, DEBIT)]
    assert old == SAFE + ([] if seen.recovery.loses_records else AT_RISK)
    assert seen.config["retention_ms"] == "-1"


def test_transactions(seen):
    assert (DEBIT in seen.orders) == seen.is_committed
    assert seen.credits == [b"safe credit", *[b"late credit"] * seen.is_committed, b"new credit"]
    assert seen.open_transactions == []


def test_producers(seen):
    assert [each for each in seen.orders if each in NEW] == NEW


def test_group_offsets(seen):
    assert seen.groups["behind"] == seen.orders[1:]
    assert seen.groups["ahead"][-len(NEW) :] == NEW
    assert SAFE[0] not in seen.groups["ahead"]


def test_schemas(seen):
    ids = seen.schema_ids
    assert len(set(ids.values())) == len(ids)
    lost = {"at-risk"} if seen.recovery.is_new_cluster else set()
    if isinstance(seen.recovery, ForcedPromotion):
        lost.add("safe")  # not of a copied topic; tests/links/test_schemas.py has such ones
    assert set(seen.state.schemas.records) == {ids[name] for name in ids.keys() - lost}


def test_grants(seen):
    expected = {
        ForcedPromotion: [],
        AtomicPromotion: [],
        Restore: ["read orders", "write orders"],
    }.get(type(seen.recovery), ["read orders"])
    assert [str(each) for each in seen.state.grants.get("ann", ())] == expected


def test_running_clients(seen):
    if seen.recovery.is_new_cluster:  # test_same_address.py has clients that reach the new one
        assert not seen.is_committed
        return
    later = [DEBIT] * seen.is_committed + NEW
    assert seen.running["plain"] == later
    assert seen.running["member"][-len(later) :] == later
    if seen.recovery.loses_records:
        assert "has lost its records from offset" in str(seen.running["strict"])
    else:
        assert seen.running["strict"] == later
