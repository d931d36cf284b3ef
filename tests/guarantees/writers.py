"""The routes by which a program writes.

A writer yields ``write(values)``, which waits for the acknowledgements and returns the values by
offset. A transactional writer yields ``transaction()``, which yields ``send(value, partition)``.
"""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from urllib.error import HTTPError
from urllib.request import Request

import confluent_kafka
from anyio.from_thread import start_blocking_portal

from streambus_client import AsyncProducer, ClientError, Producer
from tests.guarantees.settings import BACKOFF, KAFKA_BACKOFF, TOPIC, UNBATCHED, open_url

WRITE_ERRORS = ClientError, confluent_kafka.KafkaException, OSError


def in_order(values, offsets):
    assert offsets == sorted(set(offsets))
    return dict(zip(offsets, values, strict=True))


def send(producer, values, **fields):
    return in_order(values, [producer.send(TOPIC, each, **fields).offset for each in values])


def send_from_threads(producer, values):
    with ThreadPoolExecutor(len(values)) as pool:
        return dict(pool.map(lambda each: (producer.send(TOPIC, each).offset, each), values))


def submit(producer, values):
    futures = [producer.submit(TOPIC, each) for each in values]
    return in_order(values, [each.result().offset for each in futures])


def send_behind_submit(producer, values):
    futures = [producer.submit(TOPIC, each) for each in values[:-1]]
    last = producer.send(TOPIC, values[-1])
    return in_order(values, [*(each.result().offset for each in futures), last.offset])


async def send_async(producer, values):
    return in_order(values, [(await producer.send(TOPIC, each)).offset for each in values])


async def send_from_tasks(producer, values):
    sent = await asyncio.gather(*(producer.send(TOPIC, each, key=each) for each in values))
    return {each.offset: value for each, value in zip(sent, values, strict=True)}


async def send_behind_submit_async(producer, values):
    futures = [await producer.submit(TOPIC, each) for each in values[:-1]]
    last = await producer.send(TOPIC, values[-1])
    return in_order(values, [*[(await each.result()).offset for each in futures], last.offset])


@contextmanager
def blocking(write, cluster, **options):
    with Producer(cluster.address, **BACKOFF, **options) as producer:
        yield partial(write, producer)


@contextmanager
def async_producer(cluster, loop, **options):
    backend = ("asyncio", {"use_uvloop": True}) if loop == "uvloop" else (loop,)
    producer = AsyncProducer(cluster.address, **BACKOFF, **options)
    with start_blocking_portal(*backend) as portal, portal.wrap_async_context_manager(producer):
        yield portal, producer


@contextmanager
def awaited(write, cluster, loop="asyncio", **options):
    with async_producer(cluster, loop, **options) as (portal, producer):
        yield partial(portal.call, write, producer)


def kafka_producer(address, settings):
    producer = confluent_kafka.Producer({"bootstrap.servers": address, **KAFKA_BACKOFF, **settings})
    producer.list_topics(TOPIC)
    return producer


@contextmanager
def kafka(cluster, retries_max=None, request_timeout_ms=30_000):
    def write(values):
        reports = []
        for value in values:
            producer.produce(TOPIC, value, on_delivery=lambda _, each: reports.append(each))
        assert producer.flush(120) == 0
        for each in reports:
            if each.error():
                raise confluent_kafka.KafkaException(each.error())
        return in_order(values, [each.offset() for each in reports])

    settings = {"enable.idempotence": True} if retries_max is None else {"retries": retries_max}
    settings |= dict.fromkeys(["request.timeout.ms", "socket.timeout.ms"], request_timeout_ms)
    with kafka_producer(cluster.address, settings) as producer:
        yield write


@contextmanager
def http(role, cluster, retries_max=None):
    def write(values):
        body = json.dumps([{"value": each.decode()} for each in values]).encode()
        url = f"{cluster.url(getattr(cluster, role)())}/records?timeout_ms={timeout_ms}"
        try:
            with open_url(Request(url, body, {"Content-Type": "application/json"})) as response:
                return in_order(values, [each["offset"] for each in json.load(response)["records"]])
        except HTTPError as error:
            error.close()
            raise

    timeout_ms = 500 if retries_max == 0 else 20_000  # the broker retries for this long
    yield write


IDEMPOTENT_WRITERS = {
    "send": partial(blocking, send),
    "send-with-headers": partial(blocking, partial(send, key=b"k", headers={"h": b"1"})),
    "send-from-threads": partial(blocking, send_from_threads),
    "submit": partial(blocking, submit),
    "send-behind-submit": partial(blocking, send_behind_submit),
    "async-send": partial(awaited, send_async),
    "async-send-from-tasks": partial(awaited, send_from_tasks, loop="uvloop"),
    "async-send-behind-submit": partial(awaited, send_behind_submit_async, loop="trio"),
    "kafka": kafka,
}
WRITERS = {
    **IDEMPOTENT_WRITERS,
    "http": partial(http, "leader"),
    "http-forwarded": partial(http, "follower"),
}


@contextmanager
def blocking_transactions(cluster):
    @contextmanager
    def transaction():
        with producer.transaction() as opened:
            yield lambda value, partition=0: opened.send(TOPIC, value, partition=partition)

    with Producer(cluster.address, **BACKOFF, **UNBATCHED) as producer:
        yield transaction


@contextmanager
def async_transactions(cluster):
    @contextmanager
    def transaction():
        with portal.wrap_async_context_manager(portal.call(producer.transaction)) as opened:

            async def send(value, partition=0):
                await opened.send(TOPIC, value, partition=partition)

            yield partial(portal.call, send)

    with async_producer(cluster, "asyncio", **UNBATCHED) as (portal, producer):
        yield transaction


@contextmanager
def kafka_transactions(cluster):
    def send(value, partition=0):
        producer.produce(TOPIC, value, partition=partition)
        producer.flush()

    @contextmanager
    def transaction():
        producer.begin_transaction()
        try:
            yield send
        except Exception:
            producer.abort_transaction()
            raise
        producer.commit_transaction()

    with kafka_producer(cluster.address, {"transactional.id": "writer"}) as producer:
        producer.init_transactions()
        yield transaction


TRANSACTIONAL_WRITERS = {
    "blocking": blocking_transactions,
    "async": async_transactions,
    "kafka": kafka_transactions,
}
