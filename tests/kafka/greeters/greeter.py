"""The quick starts of Python's clients: library, broker, topic, isolation level, greeting."""

import asyncio
import sys
from importlib import import_module
from typing import Any


def shows_greeting(value: bytes, greeting: str) -> bool:
    print(value.decode())
    return value.decode() == greeting


def confluent(library: Any, broker: str, topic: str, level: str, greeting: str) -> None:
    producer = library.Producer({"bootstrap.servers": broker})
    producer.produce(topic, greeting, greeting)
    producer.flush()
    consumer = library.Consumer({
        "bootstrap.servers": broker, "group.id": greeting, "isolation.level": level,
        "auto.offset.reset": "earliest",
    })  # fmt: skip
    consumer.subscribe([topic])
    while not shows_greeting(consumer.poll().value(), greeting):
        pass
    consumer.close()


def blocking(library: Any, broker: str, topic: str, level: str, greeting: str) -> None:
    with library.KafkaProducer(bootstrap_servers=broker) as producer:
        producer.send(topic, greeting.encode(), greeting.encode()).get()
    consumer = library.KafkaConsumer(
        topic, bootstrap_servers=broker, group_id=greeting, isolation_level=level,
        auto_offset_reset="earliest",
    )  # fmt: skip
    while not shows_greeting(next(consumer).value, greeting):
        pass
    consumer.close()


async def asynchronous(library: Any, broker: str, topic: str, level: str, greeting: str) -> None:
    async with library.AIOKafkaProducer(bootstrap_servers=broker) as producer:
        await producer.send_and_wait(topic, greeting.encode(), greeting.encode())
    async with library.AIOKafkaConsumer(
        topic, bootstrap_servers=broker, group_id=greeting, isolation_level=level,
        auto_offset_reset="earliest",
    ) as consumer:  # fmt: skip
        while not shows_greeting((await consumer.getone()).value, greeting):
            pass


if __name__ == "__main__":
    name, *arguments = sys.argv[1:]
    if name == "aiokafka":
        asyncio.run(asynchronous(import_module(name), *arguments))
    else:
        (blocking if name == "kafka" else confluent)(import_module(name), *arguments)
