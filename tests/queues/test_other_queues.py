"""Joining warns if it adds a second queue to a topic."""

import pytest

from streambus_client import AsyncQueueConsumer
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
