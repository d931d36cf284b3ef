"""The status and the health findings of tiered storage, in a simulated cluster."""

import asyncio

import pytest

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_client.errors import BrokerError, ClientError
from tests.remote.support import TIERED, URL, logs, tiered_cluster, until_remote


async def findings(admin):
    health = await admin.cluster_health()
    return {e.code for e in (*health.problems, *health.warnings) if e.code.startswith("tier_")}


async def write(cluster, partitions):
    async with AsyncProducer(cluster.address, random=cluster.random) as producer:
        for partition in range(partitions):
            await producer.send("t", bytes(5000), partition=partition)


def test_status_follows_an_outage_and_a_change_of_leaders():
    cluster = tiered_cluster()

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=3, config=TIERED)
            await admin.create_topic("untiered")
            assert await findings(admin) == {"tier_not_started"}
            assert (await admin.stop_tiering()).url == ""
            assert (await admin.start_tiering(URL)).url == URL
            assert await findings(admin) == set()

            cluster.bucket.failing = 1
            await write(cluster, 3)
            await asyncio.sleep(5)
            status = await admin.describe_tiering()
            assert "bucket" in status.problems[0]
            assert [e[:2] for e in status.partitions] == [("t", 0), ("t", 1), ("t", 2)]
            assert all(e.backlog_bytes == e.local_bytes > 5000 for e in status.partitions)
            assert await findings(admin) == {"tier_failing"}

            cluster.kill((await admin.cluster()).controller)
            cluster.bucket.failing = 0
            await asyncio.sleep(40)
            status = await admin.describe_tiering()
            assert {(e.end_offset, e.backlog_bytes) for e in status.partitions} == {(1, 0)}
            assert all(e.remote_bytes > 5000 for e in status.partitions)
            assert (status.problems, await findings(admin)) == ((), set())
            with pytest.raises(BrokerError, match="only copy of records"):
                await admin.stop_tiering()

    cluster.run(program)


def test_a_corrupt_object_is_a_finding():
    cluster = tiered_cluster(brokers=1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.start_tiering(URL)
            await admin.create_topic("t", config=TIERED)
            await write(cluster, 1)
            await until_remote(cluster, "t", 1)
            [name] = (each for each in cluster.bucket.objects if "segment" in each)
            cluster.bucket.objects[name] = cluster.bucket.objects[name][::-1]
            async with AsyncConsumer(
                cluster.address, "t", start="earliest", random=cluster.random
            ) as consumer:
                with pytest.raises(ClientError):
                    await consumer.poll(timeout=10)
            assert await findings(admin) == {"tier_damaged"}
            assert name in (await admin.describe_tiering()).problems[0]

    cluster.run(program)


def test_a_discard_needs_no_store_and_survives_a_failover():
    cluster = tiered_cluster()

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.start_tiering(URL)
            await admin.create_topic("t", partitions=1, config=TIERED)
            for _ in range(3):
                await write(cluster, 1)
            await until_remote(cluster, "t", 3)
            cluster.bucket.failing = 1
            for topic, partition, before in (("t", 0, 4), ("t", 1, 1), ("absent", 0, 1)):
                with pytest.raises(BrokerError):
                    await admin.discard_remote_records(topic, partition, before=before)
            for before in (2, 2, 1):
                await admin.discard_remote_records("t", 0, before=before)
            cluster.kill((await admin.describe_topic("t")).partitions[0].leader)
            cluster.bucket.failing = 0
            async with AsyncConsumer(
                cluster.address, "t", start="earliest", random=cluster.random
            ) as consumer:
                assert [each.offset for each in await consumer.poll(timeout=30)] == [2]
            await admin.discard_remote_records("t", 0, before=3)
            await admin.stop_tiering()
            assert {each.earliest_offset for each in logs(cluster, "t")} == {3}

    cluster.run(program)
