"""Joining warns if it adds a second queue to a topic, and can be forbidden to add any."""

import io

import pytest

from streambus_client import AsyncQueueConsumer
from streambus_client.errors import GroupNotFoundError
from streambus_protocol import SHARE_KIND
from tests.queues.raw import simulate


@pytest.mark.parametrize(
    ("queue", "topic", "count"),
    [("typo", "mails", 1), ("pdf", "mails", 1), ("audit", "mails", 0), ("first", "jobs", 0)],
)
def test_only_the_join_that_adds_a_second_queue_warns(caplog, queue, topic, count):
    async def scenario(world):
        for name, read in (("mail", "mails"), ("audit", "mails"), ("pdf", "pdfs")):
            await world.admin.create_queue(name, read)
        for _ in range(2):
            async with AsyncQueueConsumer(
                world.cluster.address, topic, group=queue, random=world.cluster.random
            ) as consumer:
                await consumer.poll(timeout=3)
        assert topic in {e.topic for e in (await world.admin.describe_queue(queue)).partitions}

    simulate(scenario)
    assert caplog.text.count(f"queue {queue!r} is new on topic {topic!r}") == count


@pytest.mark.parametrize("create", [False, True], ids=["by the client", "by the broker"])
def test_forbidden_join_fails_until_the_queue_exists_with_its_topic(create):
    async def scenario(world):
        def consumer(queue, topic):
            cluster = world.cluster
            return AsyncQueueConsumer(
                cluster.address, topic, group=queue, create=create, random=cluster.random
            )

        await world.admin.create_queue("mail", "mails")
        for queue, topic in (("typo", "mails"), ("mail", "jobs")):
            async with consumer(queue, topic) as refused:
                with pytest.raises(GroupNotFoundError, match="streambus group create"):
                    await refused.poll(timeout=3)
        assert {each.name for each in await world.admin.list_groups()} == {"mail", "plain"}
        assert {e.topic for e in (await world.admin.describe_queue("mail")).partitions} == {"mails"}
        await world.admin.create_queue("mail", "jobs")
        async with consumer("mail", "jobs") as allowed:
            assert await allowed.poll(timeout=3) == []
            assert allowed.health().state == "reading"

    simulate(scenario, brokers=1, auto_create_queues=not create)


def test_broker_warns_of_each_further_share_group_whichever_coordinates_it():
    log = io.StringIO()

    async def scenario(world):
        cluster = world.cluster
        for machine in cluster.machines.values():
            machine.broker._sink._stream = log
        for name in "abcda":
            member = AsyncQueueConsumer(cluster.address, "jobs", group=name, random=cluster.random)
            member._core.membership._kind = SHARE_KIND  # as the Kafka listener joins
            async with member:
                await member.poll(timeout=1)

    simulate(scenario)
    assert log.getvalue().count("a share group is new on a topic") == 3
