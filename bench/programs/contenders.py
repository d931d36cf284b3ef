"""The same small programs with our client and with confluent-kafka, each with its own brokers.

All values have 100 bytes, and topics one partition. Both clients keep their defaults, except where
a method says otherwise.
"""

from __future__ import annotations

import asyncio
import time
from itertools import count, cycle, islice
from typing import TYPE_CHECKING, Any, Literal

from streambus_client import Admin, AsyncProducer, Consumer, Producer

if TYPE_CHECKING:
    from collections.abc import Callable

VALUE = b"v" * 100
KEYS = [b"customer-%d" % number for number in range(1_000)]
HEADERS: Any = [("source", b"web"), ("trace", b"5f2b")]
_numbers = count()


def times_us(call: Callable[[], object], calls: int) -> list[float]:
    """Time each of ``calls`` calls, after a first call that may connect."""
    call()
    taken = []
    for _ in range(calls):
        began = time.perf_counter()
        call()
        taken.append((time.perf_counter() - began) * 1e6)
    return taken


class StreamBus:
    """Programs with our client, on a new topic.

    Args:
        address: The brokers' addresses, comma-separated. The topic has a replica on each.
        acks: The producers' acknowledgement level. With "all" every replica syncs before the
            answer.
    """

    def __init__(self, address: str, acks: Literal[1, "all"] = 1) -> None:
        self._address, self._acks = address, acks
        self._topic = f"programs-{next(_numbers)}"
        with Admin(address) as admin:
            admin.create_topic(self._topic, partitions=1, replication_factor=address.count(",") + 1)

    def send(self, records: int) -> list[float]:
        """Send records, each after the answer to the last: µs for each."""
        with Producer(self._address, acks=self._acks) as producer:
            return times_us(lambda: producer.send(self._topic, VALUE), records)

    def produce(self, records: int, *, full: bool = False) -> float:
        """Submit records one by one, with keys and headers if full: records a second."""
        with Producer(self._address, acks=self._acks) as producer:
            producer.send(self._topic, VALUE)
            topic, submit = self._topic, producer.submit
            began = time.perf_counter()
            for key in islice(cycle(KEYS), records):
                if full:
                    submit(topic, VALUE, key=key, headers=HEADERS)
                else:
                    submit(topic, VALUE)
            producer.flush()
            return records / (time.perf_counter() - began)

    def produce_async(self, records: int) -> float:
        """Submit records one by one on asyncio: records a second."""

        async def program() -> float:
            async with AsyncProducer(self._address, acks=self._acks) as producer:
                await producer.send(self._topic, VALUE)
                topic, submit = self._topic, producer.submit
                began = time.perf_counter()
                for _ in range(records):
                    await submit(topic, VALUE)
                await producer.flush()
                return records / (time.perf_counter() - began)

        return asyncio.run(program())

    def iterate(self, records: int) -> float:
        """Read the topic's first records with a ``for`` loop: records a second."""
        with Consumer(self._address, self._topic, start="earliest") as consumer:
            consumer.positions()
            began = time.perf_counter()
            for _record in islice(consumer, records):
                pass
            return records / (time.perf_counter() - began)

    def poll(self, records: int) -> float:
        """Read them in lists of up to 10,000: records a second."""
        seen = 0
        with Consumer(self._address, self._topic, start="earliest") as consumer:
            consumer.positions()
            began = time.perf_counter()
            while seen < records:
                seen += len(consumer.poll(10_000))
            return seen / (time.perf_counter() - began)


class Confluent:
    """The same programs with confluent-kafka, on a new topic.

    Args:
        address: The Kafka brokers' addresses, comma-separated. The topic has a replica on each.
        acks: The producers' acknowledgement level. With "all" they are idempotent, and the topic
            syncs each append (``flush.messages=1``), so that Kafka promises what StreamBus does.
    """

    def __init__(self, address: str, acks: Literal[1, "all"] = 1) -> None:
        import confluent_kafka
        from confluent_kafka import admin

        self._kafka = confluent_kafka
        self._client = {"bootstrap.servers": address, "log_level": 0}
        self._producing = {**self._client, "acks": acks, "enable.idempotence": acks == "all"}
        self._topic = f"programs-{next(_numbers)}"
        config = {"flush.messages": "1"} if acks == "all" else {}
        topic = admin.NewTopic(self._topic, 1, address.count(",") + 1, config=config)
        client = admin.AdminClient(self._client)
        client.create_topics([topic])[self._topic].result()

    def _send(self, producer: Any) -> None:
        """Produce one record, and wait until all are answered; raise if this one failed."""
        errors = []
        producer.produce(self._topic, VALUE, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
        if errors != [None]:
            raise RuntimeError(f"Kafka did not take a record: {errors}")

    def send(self, records: int) -> list[float]:
        """Send records without linger, each after the answer to the last: µs for each."""
        producer = self._kafka.Producer({**self._producing, "linger.ms": 0})
        return times_us(lambda: self._send(producer), records)

    def produce(self, records: int, *, full: bool = False) -> float:
        """Produce records one by one, with keys and headers if full: records a second."""
        producer = self._kafka.Producer(self._producing)
        self._send(producer)
        topic, produce = self._topic, producer.produce
        began = time.perf_counter()
        for key in islice(cycle(KEYS), records):
            while True:
                try:
                    if full:
                        produce(topic, VALUE, key=key, headers=HEADERS)
                    else:
                        produce(topic, VALUE)
                    break
                except BufferError:
                    producer.poll(0.01)
        producer.flush()
        return records / (time.perf_counter() - began)

    def poll(self, records: int, *, tuned: bool = False) -> float:
        """Read the topic's first records in lists of up to 10,000: records a second.

        By default librdkafka stops fetching for a second whenever its queue is full. ``tuned``
        shortens that pause to a millisecond.
        """
        pause = {"fetch.queue.backoff.ms": 1} if tuned else {}
        consumer = self._kafka.Consumer(
            {**self._client, **pause, "group.id": "programs", "enable.auto.commit": False}
        )
        consumer.assign([self._kafka.TopicPartition(self._topic, 0, 0)])
        seen = len(consumer.consume(1, timeout=30))
        began = time.perf_counter()
        while seen < records:
            seen += len(consumer.consume(10_000, timeout=0.1))
        took_s = time.perf_counter() - began
        consumer.close()
        return seen / took_s
