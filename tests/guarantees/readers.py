"""The routes by which a program reads.

A reader calls ``handle(value)`` for each record, until the event ``stopped`` is set. As a program,
this module runs one reader, which prints its values and hangs in the handler of `FATAL`.
"""

import asyncio
import json
import sys
import threading
from contextlib import closing
from functools import partial

import confluent_kafka

from streambus_client import (
    AsyncConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    Consumer,
    Producer,
    QueueConsumer,
)
from tests.guarantees.settings import GROUP, KAFKA_BACKOFF, OUTPUT, TOPIC, UNBATCHED, open_url

FATAL = b"fatal"
POLL_S = 0.02
KAFKA = {"group.id": GROUP, "fetch.wait.max.ms": 50}
MEMBER = {"group": GROUP, "start": "earliest"}


class JobError(Exception):
    """Raised by a handler to fail a job's attempt."""


def blocking(kind, consume, address, handle, stopped, **options):
    with kind(address, TOPIC, **options) as consumer:
        threading.Thread(target=lambda: stopped.wait() and consumer.stop(), daemon=True).start()
        consume(consumer, handle, address)


def iterate(consumer, handle, _address):
    for record in consumer:
        handle(record.value)


def run(consumer, handle, _address):
    consumer.run(lambda record: handle(record.value))


def copy(handle, record, transaction):
    transaction.send(OUTPUT, record.value)
    handle(record.value)


def transform(consumer, handle, address):
    with Producer(address, **UNBATCHED) as producer:
        consumer.transform(partial(copy, handle), producer)


def transact(consumer, handle, address):
    with Producer(address, **UNBATCHED) as producer:
        for record in consumer:
            with producer.transaction(consumer) as transaction:
                copy(handle, record, transaction)


def awaited(kind, consume, address, handle, stopped, **options):
    async def stop(consumer):
        while not stopped.is_set():
            await asyncio.sleep(POLL_S)
        consumer.stop()

    async def main():
        async with kind(address, TOPIC, **options) as consumer, asyncio.TaskGroup() as tasks:
            tasks.create_task(stop(consumer))
            await consume(consumer, partial(asyncio.to_thread, handle), address)

    asyncio.run(main())


async def iterate_async(consumer, handle, _address):
    async for record in consumer:
        await handle(record.value)


async def run_async(consumer, handle, _address):
    async def handler(record):
        await handle(record.value)

    await consumer.run(handler)


async def transform_async(consumer, handle, address):
    async def handler(record, transaction):
        await transaction.send(OUTPUT, record.value)
        await handle(record.value)

    async with AsyncProducer(address, **UNBATCHED) as producer:
        await consumer.transform(handler, producer)


def kafka_messages(protocol, address, stopped):
    settings = {
        "bootstrap.servers": address,
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "isolation.level": "read_committed",
    }
    with closing(confluent_kafka.Consumer(settings | KAFKA | KAFKA_BACKOFF)) as consumer:
        consumer.subscribe([TOPIC])
        while not stopped.is_set():
            if (message := consumer.poll(POLL_S)) is not None:
                assert not message.error()
                yield consumer, message


def kafka(protocol, address, handle, stopped):
    for consumer, message in kafka_messages(protocol, address, stopped):
        handle(message.value())
        consumer.commit(message, asynchronous=False)


def kafka_pipeline(address, handle, stopped):
    settings = {"bootstrap.servers": address, "transactional.id": "pipeline", **KAFKA_BACKOFF}
    with confluent_kafka.Producer(settings) as producer:
        producer.list_topics(OUTPUT)
        producer.init_transactions()
        for consumer, message in kafka_messages("consumer", address, stopped):
            producer.begin_transaction()
            producer.produce(OUTPUT, message.value())
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
            producer.flush()
            handle(message.value())
            producer.commit_transaction()


def kafka_share(address, handle, stopped):
    settings = {"bootstrap.servers": address, "share.acknowledgement.mode": "explicit"}
    with confluent_kafka.ShareConsumer(settings | KAFKA) as consumer:
        consumer.subscribe([TOPIC])
        while not stopped.is_set():
            for message in consumer.poll(POLL_S):
                assert not message.error()
                try:
                    handle(message.value())
                    consumer.acknowledge(message, confluent_kafka.AcknowledgeType.ACCEPT)
                except JobError:
                    consumer.acknowledge(message, confluent_kafka.AcknowledgeType.RELEASE)
            consumer.commit_sync()


def http_pages(url, handle, stopped):
    query = ""
    while not stopped.wait(POLL_S):
        with open_url(f"{url}/records{query}") as response:
            page = json.load(response)
        query = f"?cursor={page['cursor']}"
        for record in page["records"]:
            handle(record["value"].encode())


def http_events(url, handle, stopped):
    with open_url(f"{url}/events?since=-1h") as stream:
        for line in stream:
            if stopped.is_set():  # seen with the next keepalive
                return
            if line.startswith(b"data:"):
                handle(json.loads(line.removeprefix(b"data:"))["value"].encode())


CONSUMERS = {
    "blocking": partial(blocking, Consumer, iterate, start="earliest"),
    "async": partial(awaited, AsyncConsumer, iterate_async, start="earliest"),
}
GROUPS = {
    "group-loop": partial(blocking, Consumer, iterate, **MEMBER),
    "group-run": partial(blocking, Consumer, run, **MEMBER),
    "async-group-loop": partial(awaited, AsyncConsumer, iterate_async, **MEMBER),
    "async-group-run": partial(awaited, AsyncConsumer, run_async, **MEMBER),
    "kafka-classic": partial(kafka, "classic"),
    "kafka-consumer": partial(kafka, "consumer"),
}
QUEUES = {
    "queue": partial(blocking, QueueConsumer, run, group=GROUP),
    "async-queue": partial(awaited, AsyncQueueConsumer, run_async, group=GROUP),
    "kafka-share": kafka_share,
}
PIPELINES = {
    "transform": partial(blocking, Consumer, transform, **MEMBER),
    "transaction": partial(blocking, Consumer, transact, **MEMBER),
    "async-transform": partial(awaited, AsyncConsumer, transform_async, **MEMBER),
    "kafka-transaction": kafka_pipeline,
}
HTTP = {"http-pages": http_pages, "http-events": http_events}
READERS = CONSUMERS | GROUPS | QUEUES | PIPELINES | HTTP


def print_until_fatal(value):
    print(value.decode(), flush=True)
    if value == FATAL:
        threading.Event().wait()


if __name__ == "__main__":
    READERS[sys.argv[1]](sys.argv[2], print_until_fatal, threading.Event())
