"""A restore point contains all records of a transaction, or none."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from typing import TYPE_CHECKING

from streambus_broker.backup.read_committed import CommittedBatchFilter
from streambus_broker.backup.repository import Repository
from streambus_broker.backup.topics import restore_cluster, restore_topics
from streambus_broker.testing import Faults
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_protocol import decode_columns, iterate_batches
from tests.links.sites import TOPIC, Site
from tests.support.simulated_backups import URL, planned, whole_moments

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.backup.plan import RestorePlan
    from streambus_protocol import BatchHeader

PARTITIONS, PRODUCERS, WRITING_S = 3, 4, 8
UNEVEN = Faults(latency_max_s=0.02)


async def write(site: Site, numbers: Iterator[int], ends_s: float) -> None:
    """Write each number to all partitions, in one transaction."""
    async with AsyncProducer(site.address, random=site.random) as producer:
        while site.now_s < ends_s:
            value = b"%d" % next(numbers)
            async with producer.transaction() as transaction:
                for partition in range(PARTITIONS):
                    await transaction.send(TOPIC, value, partition=partition)


def restored(place: Repository, time_ms: int) -> list[Counter[bytes | None]]:
    """How often each number is there: in the restored cluster, and in the topic restored alone."""
    site = Site(1, brokers=1, transaction_timeout_ms=1000)

    async def program() -> list[Counter[bytes | None]]:
        plan = await planned(place, time_ms)
        async with site.connected():
            await restore_cluster(place, plan, site.admin, site.importer, lambda _: None)
            plan, names = await planned(place, time_ms, [TOPIC]), {TOPIC: "alone"}
            await restore_topics(place, plan, site.admin, site.importer, names, lambda _: None)
            await asyncio.sleep(3)  # open transactions time out
            return [Counter(await site.values(name)) for name in (TOPIC, "alone")]

    return site.run(program)


def test_no_restore_point_splits_a_transaction() -> None:
    site, numbers = Site(0, faults=UNEVEN), itertools.count()

    async def program() -> None:
        async with site.connected():
            await site.admin.create_topic(TOPIC, partitions=PARTITIONS)
            await site.admin.start_backup(URL)
            ends_s = site.now_s + WRITING_S
            await asyncio.gather(*(write(site, numbers, ends_s) for _ in range(PRODUCERS)))
            await asyncio.sleep(3)

    site.run(program)
    moments = whole_moments(site.bucket)
    site.bucket.answers_s = 0
    assert len(moments) >= WRITING_S // 2
    for time_ms in moments:
        whole, alone = restored(Repository(URL, site.bucket, None), time_ms)
        assert set(whole.values()) == {PARTITIONS}
        assert alone == whole


async def saved_numbers(place: Repository, plan: RestorePlan) -> Counter[bytes | None]:
    """How often each number is in a moment, by the markers in its partitions."""
    found: Counter[bytes | None] = Counter()
    for partition_id, part in plan.parts.items():
        settled = CommittedBatchFilter()
        batches: list[tuple[BatchHeader, memoryview]] = []
        for saved in plan.objects:
            body = await place.read(saved.name, saved.digest)
            for piece in (each for each in saved.pieces if each.partition_id == partition_id):
                for header, batch in iterate_batches(body[piece.position :][: piece.length]):
                    if header.next_offset <= part.end.end_offset:
                        batches += settled.take(header, batch)
        for _, batch in (*batches, *settled.flush()):
            found.update(decode_columns(batch).values)
    return found


def plans_after_failures(seed: int, *, replicas: int) -> list[tuple[RestorePlan, bool]]:
    """Kill brokers during commits; return each restore point and whether it is atomic."""
    site, numbers = Site(seed, faults=UNEVEN), itertools.count()

    async def program() -> None:
        async with AsyncAdmin(site.address, random=site.random) as admin:
            await admin.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=replicas)
            await admin.start_backup(URL)
        await write(site, numbers, site.now_s + 2)
        for node_id in site.machines:
            ends_s = site.now_s + 1 + site.random.random()
            writers = [write(site, numbers, ends_s) for _ in range(PRODUCERS)]
            writing = asyncio.gather(*writers, return_exceptions=True)
            await asyncio.sleep(ends_s - site.now_s)
            site.kill(node_id)
            await asyncio.sleep(9)
            site.start(node_id)
            await writing
            await asyncio.sleep(6)

    async def judge(time_ms: int) -> tuple[RestorePlan, bool]:
        plan = await planned(place, time_ms, [TOPIC])
        return plan, set((await saved_numbers(place, plan)).values()) <= {PARTITIONS}

    site.run(program)
    site.bucket.answers_s = 0
    place = Repository(URL, site.bucket, None)
    return [asyncio.run(judge(each)) for each in whole_moments(site.bucket)]


def test_restore_points_after_an_election_are_exact() -> None:
    found = plans_after_failures(0, replicas=3)
    assert len(found) > PARTITIONS
    assert all(is_whole and plan.exact_ms == plan.time_ms for plan, is_whole in found)


def test_restore_point_with_an_offline_partition_names_the_last_exact() -> None:
    found = plans_after_failures(1, replicas=1)
    whole_ms = {plan.time_ms for plan, is_whole in found if is_whole}
    assert len(whole_ms) < len(found), "this seed splits no transaction"
    assert {plan.exact_ms for plan, _ in found} <= {-1, *whole_ms}
    assert found[-1][0].exact_ms == found[-1][0].time_ms
