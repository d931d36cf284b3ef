"""``stop`` ends every kind of loop, with or without a group."""

import threading

import pytest

from streambus_client import Producer
from tests.client.both import run_on

pytestmark = [
    pytest.mark.parametrize("shell", ["blocking", "asyncio"]),
    pytest.mark.parametrize("in_group", [False, True]),
]


def test_the_next_loop_continues_after_the_stop(shell, in_group, address, new_topic):
    topic = new_topic()
    with Producer(address) as producer:
        producer.submit_many(topic, [b""] * 6)

    async def scenario(clients):
        group = topic if in_group else None
        async with clients.consumer(address, topic, group=group, start="earliest") as consumer:
            for loop in (consumer, consumer.batches(), consumer.batches(until="end")):
                consumer.stop()
                assert [each async for each in clients.iterate(loop)] == []
            for expected in ([0, 1], [2, 3]):
                seen = []
                async for record in clients.iterate(consumer):
                    seen.append(record.offset)
                    if len(seen) == 2:
                        consumer.stop()
                assert seen == expected

    run_on(shell, scenario)


def test_another_thread_stops_an_idle_loop(shell, in_group, address, new_topic):
    topic = new_topic()

    async def scenario(clients):
        group = topic if in_group else None
        async with clients.consumer(address, topic, group=group, fetch_wait_ms=20) as consumer:
            for loop in (consumer, consumer.batches()):
                timer = threading.Timer(0.1, consumer.stop)
                timer.start()
                assert [each async for each in clients.iterate(loop)] == []
                timer.join()

    run_on(shell, scenario)
