"""Backups of simulated clusters that lose everything, restored and compared record by record."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import pytest

from streambus_broker.backup.plan import NEWEST_MS
from streambus_broker.backup.reader import verify
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster
from streambus_broker.testing import SimulatedBucket, SimulatedCluster
from streambus_client import (
    AsyncAdmin,
    AsyncConsumer,
    AsyncImporter,
    AsyncProducer,
)
from streambus_client.errors import ClientError
from tests.support.simulated_backups import URL, clock_ms, planned, whole_moments

if TYPE_CHECKING:
    from streambus_broker.backup.plan import RestorePlan

PARTITIONS = 3


class Sent(NamedTuple):
    """A record that was acknowledged: when, by the cluster's clock."""

    time_ms: int
    value: bytes


class Past(NamedTuple):
    """The history of a cluster before it was lost."""

    seed: int
    bucket: SimulatedBucket
    sent: dict[tuple[int, int], Sent]
    lost_ms: int


async def write(cluster: SimulatedCluster, sent: dict[tuple[int, int], Sent]) -> None:
    """Write one record after the other, forever."""
    async with AsyncProducer(cluster.address, acks="all", random=cluster.random) as producer:
        number = 0
        while True:
            value = b"%d" % number + b"." * cluster.random.randrange(3_000)
            try:
                done = await producer.send("orders", value, partition=number % PARTITIONS)
            except ClientError as error:
                assert error.retriable, error
                continue
            sent[done.partition, done.offset] = Sent(clock_ms(cluster), value)
            number += 1
            await asyncio.sleep(0.1)


async def read(cluster: SimulatedCluster) -> None:
    """Read as a group, forever."""
    while True:
        try:
            async with AsyncConsumer(
                cluster.address, "orders", group="readers", start="earliest", random=cluster.random
            ) as consumer:
                while True:
                    await consumer.poll(timeout=0.5)
                    await consumer.commit()
        except ClientError:
            await asyncio.sleep(0.5)


def live_and_die(seed: int, *, trouble: bool) -> Past:
    """Run a cluster with a backup, and lose all of it between two instructions."""
    bucket = SimulatedBucket(Random(seed))
    cluster = SimulatedCluster(seed, bucket=bucket)
    sent: dict[tuple[int, int], Sent] = {}

    async def program() -> int:
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("orders", partitions=PARTITIONS)
            await admin.start_backup(URL)
        working = [asyncio.create_task(write(cluster, sent)), asyncio.create_task(read(cluster))]
        if trouble:
            bucket.failing = 0.2
            await cluster.trouble(12)
            bucket.failing = 0.0
        await asyncio.sleep(12 + 3 * cluster.random.random())
        for each in working:
            each.cancel()
        await asyncio.wait(working)
        for each in working:
            assert each.cancelled(), each.exception()
        return clock_ms(cluster)

    return Past(seed, bucket, sent, cluster.run(program))


def restored(
    past: Past, at_ms: int, seed: int
) -> tuple[RestorePlan, dict[tuple[int, int], bytes], dict[int, int]]:
    """Restore into a new cluster; give its records, and the offsets of the group."""
    cluster = SimulatedCluster(seed + 1000, bucket=past.bucket)
    place = Repository(URL, past.bucket, None)

    async def program() -> tuple[RestorePlan, dict[tuple[int, int], bytes], dict[int, int]]:
        plan = await planned(place, at_ms)
        async with (
            AsyncAdmin(cluster.address, random=Random(1)) as admin,
            AsyncImporter(cluster.address, random=Random(2)) as importer,
        ):
            await restore_cluster(place, plan, admin, importer, lambda _: None)
            offsets = await admin.offsets("orders")
            found: dict[tuple[int, int], bytes] = {}
            async with AsyncConsumer(
                cluster.address, "orders", start="earliest", random=Random(3)
            ) as consumer:
                count = sum(each.latest - each.earliest for each in offsets)
                while len(found) < count:
                    for record in await consumer.poll(timeout=1):
                        assert record.value is not None
                        found[record.partition, record.offset] = record.value
            group = await admin.describe_group("readers")
            committed = {each.partition: each.offset or 0 for each in group.partitions}
        async with AsyncProducer(cluster.address, acks="all", random=Random(4)) as producer:
            done = await producer.send("orders", b"new", partition=0)
            assert done.offset == next(each.latest for each in offsets if each.partition == 0)
        return plan, found, committed

    return cluster.run(program)


@pytest.fixture(scope="module")
def past() -> Past:
    return live_and_die(1, trouble=False)


def test_restore_loses_at_most_ten_seconds(past: Past) -> None:
    seed = past.seed
    plan, found, committed = restored(past, NEWEST_MS, seed)
    assert past.lost_ms - plan.time_ms < 10_000, seed
    for where, (time_ms, value) in past.sent.items():
        if where in found:
            assert found[where] == value, (seed, where)
        else:
            assert time_ms > past.lost_ms - 10_000, (seed, where)
    assert committed, seed
    for partition, offset in committed.items():
        assert offset <= 1 + max(at for each, at in found if each == partition), seed


@pytest.mark.parametrize("seed", [11])
def test_restore_points_are_consistent_across_partitions_under_faults(seed: int) -> None:
    past = live_and_die(seed, trouble=True)
    moments = whole_moments(past.bucket)
    assert past.lost_ms - moments[-1] < 10_000, seed
    at_ms = Random(seed).randrange(moments[0], moments[-1])
    plan, found, _ = restored(past, at_ms, seed)
    assert plan.time_ms == max(each for each in moments if each <= at_ms), seed
    for where, (time_ms, value) in past.sent.items():
        if where in found:
            assert found[where] == value, (seed, where)
            assert time_ms < plan.time_ms + 1_000, (seed, where)
        else:
            assert time_ms > plan.time_ms - 1_000, (seed, where)


def test_each_damaged_or_missing_object_is_named(past: Past) -> None:
    seed = past.seed
    random, objects = Random(seed), dict(past.bucket.objects)
    bucket = SimulatedBucket(random)
    bucket.answers_s = 0
    place = Repository(URL, bucket, None)

    def problems(changed: dict[str, bytes]) -> list[str]:
        bucket.objects = changed
        return asyncio.run(verify(place, 1.0, random, lambda _: None)).problems

    assert problems(objects) == []
    for name, whole in objects.items():
        if name == "owner" or name.startswith("heads/"):  # a restore needs no head
            continue
        bit = random.randrange(8 * len(whole))
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        [problem] = problems(objects | {name: bytes(damaged)})
        assert name in problem, (seed, name, bit)
        [problem] = problems({key: each for key, each in objects.items() if key != name})
        assert name in problem, (seed, name)


def test_the_smallest_sample_reads_an_object(past: Past) -> None:
    past.bucket.answers_s = 0
    place = Repository(URL, past.bucket, None)
    assert asyncio.run(verify(place, 1e-9, Random(0), lambda _: None)).objects == 1
