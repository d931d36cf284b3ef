"""A worker process of ``test_processes``: ``worker.py KIND ADDRESSES JOURNAL``.

A job is the JSON list ``[number, failures]``: that many of its attempts fail. The journal gets one
JSON line when jobs start, and one when the broker has confirmed their acknowledgements.
"""

import asyncio
import json
import sys
import time

from confluent_kafka import AcknowledgeType, ShareConsumer

from streambus_client import AsyncQueueConsumer, QueueConsumer
from streambus_client.errors import AcknowledgeError, LockLostError

TOPIC, GROUP = "jobs", "workers"
JOB_S = 0.003
BATCH_SIZE = 50


def note(event, jobs):
    with open(sys.argv[3], "a") as journal:
        journal.write(json.dumps([event, time.time(), jobs]) + "\n")


def start(deliveries):
    """Note the start of (value, attempt) pairs; return whether each succeeds."""
    jobs = [(*json.loads(value), attempt) for value, attempt in deliveries]
    note("started", [(number, attempt, attempt > failures) for number, failures, attempt in jobs])
    return [attempt > failures for _, failures, attempt in jobs]


def attempt_of(queue, record):
    try:
        return queue.attempt(record)
    except LockLostError:
        return 0


def acknowledge(queue, records, outcomes):
    for record, succeeds in zip(records, outcomes, strict=True):
        (queue.done if succeeds else queue.release)(record)


def confirm(records, failures=()):
    note("confirmed", [json.loads(each.value)[0] for each in records if each[:3] not in failures])


def work_blocking(addresses):
    def handle(records):
        outcomes = start((each.value, attempt_of(queue, each)) for each in records)
        time.sleep(JOB_S * len(records))
        acknowledge(queue, records, outcomes)
        try:
            queue.commit()
            confirm(records)
        except AcknowledgeError as error:
            confirm(records, error.failures)

    with QueueConsumer(addresses, TOPIC, group=GROUP) as queue:
        queue.run(handle, batch_size=BATCH_SIZE, on_error=lambda *_: queue.stop())
    sys.exit("the handler has failed")


async def work_async(addresses):
    async with AsyncQueueConsumer(addresses, TOPIC, group=GROUP) as queue:
        while True:
            records = await queue.poll(BATCH_SIZE)
            outcomes = start((each.value, attempt_of(queue, each)) for each in records)
            await asyncio.sleep(JOB_S * len(records))
            acknowledge(queue, records, outcomes)
            try:
                await queue.commit()
                confirm(records)
            except AcknowledgeError as error:
                confirm(records, error.failures)


def work_kafka(addresses):
    consumer = ShareConsumer(
        {
            "bootstrap.servers": addresses,
            "group.id": GROUP,
            "share.acknowledgement.mode": "explicit",
            "max.poll.records": BATCH_SIZE,
            "reconnect.backoff.max.ms": 1_000,
        }
    )
    consumer.subscribe([TOPIC])
    while True:
        records = list(consumer.poll(1))
        outcomes = start((each.value(), each.delivery_count()) for each in records)
        time.sleep(JOB_S * len(records))
        for record, succeeds in zip(records, outcomes, strict=True):
            consumer.acknowledge(record, AcknowledgeType["ACCEPT" if succeeds else "RELEASE"])
        if list(consumer.commit_sync().values()) == [None]:
            note("confirmed", [json.loads(each.value())[0] for each in records])


KINDS = {
    "blocking": work_blocking,
    "async": lambda addresses: asyncio.run(work_async(addresses)),
    "kafka": work_kafka,
}

if __name__ == "__main__":
    KINDS[sys.argv[1]](sys.argv[2])
