"""A restored moment has all records of a transaction, or none."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from typing import TYPE_CHECKING

from streambus_broker.backup.place import Place
from streambus_broker.backup.topics import restore_cluster, restore_topics
from streambus_broker.testing import Faults
from streambus_client import AsyncProducer
from tests.cluster.test_backup import URL, planned, whole_moments
from tests.links.sites import TOPIC, Site

if TYPE_CHECKING:
    from collections.abc import Iterator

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


def restored(place: Place, time_ms: int) -> list[Counter[bytes | None]]:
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


def test_no_moment_has_a_part_of_a_transaction() -> None:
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
        whole, alone = restored(Place(URL, site.bucket, None), time_ms)
        assert set(whole.values()) == {PARTITIONS}
        assert alone == whole
