"""One application of the drill: writes to every partition of its topic, and reads it in a group.

    python -m tests.chaos.racks.client native|kafka BOOTSTRAP TOPIC

When stdin closes, it reads the topic again from the start, and prints a JSON report.
"""

import itertools
import json
import select
import sys
import threading
import time
from functools import partial

import confluent_kafka

from streambus_client import Consumer, Producer

PARTITIONS = 6
INTERVAL_S = 0.2
DRAIN_S = 90
SILENT_HOST_SETTINGS = {
    "socket.timeout.ms": 2000,
    "request.timeout.ms": 2000,
    "socket.connection.setup.timeout.ms": 1500,
    "topic.metadata.refresh.interval.ms": 500,
    "metadata.max.age.ms": 900_000,
}
"""With its defaults, librdkafka waits a minute for a host that went silent."""


def produce_native(bootstrap, topic, records, acknowledge, errors):
    def done(partition, value, future):
        if future.exception():
            errors.append(repr(future.exception()))
        else:
            acknowledge(partition, future.result().offset, value)

    with Producer(bootstrap) as producer:
        for partition, value in records(time.sleep):
            future = producer.submit(topic, value, partition=partition)
            future.add_done_callback(partial(done, partition, value))


def produce_kafka(bootstrap, topic, records, acknowledge, errors):
    def done(error, message):
        if error:
            errors.append(str(error))
            return
        # librdkafka reports no offset for a timed-out batch that a later acknowledgement implies.
        # Each value is the offset at which it belongs.
        offset = int(message.value()) if message.offset() is None else message.offset()
        acknowledge(message.partition(), offset, message.value())

    producer = confluent_kafka.Producer(
        {"bootstrap.servers": bootstrap, "enable.idempotence": True, **SILENT_HOST_SETTINGS}
    )
    for partition, value in records(producer.poll):
        producer.produce(topic, value, partition=partition, on_delivery=done)
    if unsent := producer.flush(DRAIN_S):
        errors.append(f"{unsent} records were never acknowledged")


def consume_native(bootstrap, topic, group, seen, is_done):
    with Consumer(bootstrap, topic, group=group, start="earliest") as consumer:
        while not is_done():
            seen.update((r.partition, r.offset, bytes(r.value)) for r in consumer.poll(timeout=0.5))


def consume_kafka(bootstrap, topic, group, seen, is_done):
    consumer = confluent_kafka.Consumer(
        {"bootstrap.servers": bootstrap, "group.id": group, "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([topic])
    while not is_done():
        for message in consumer.consume(1000, 0.5):
            if message.error():
                print(f"{group}: {message.error()}", file=sys.stderr, flush=True)
            else:
                seen.add((message.partition(), message.offset(), message.value()))
    consumer.close()


def main(kind, bootstrap, topic):
    produce, consume = {
        "native": (produce_native, consume_native),
        "kafka": (produce_kafka, consume_kafka),
    }[kind]
    acknowledged, live, final, errors = set(), set(), set(), []
    times = [[] for _ in range(PARTITIONS)]
    deadline = None

    def records(wait):
        for number in itertools.count():
            yield from ((partition, b"%d" % number) for partition in range(PARTITIONS))
            due_s = time.monotonic() + INTERVAL_S
            while (left_s := due_s - time.monotonic()) > 0:
                wait(left_s)
            if select.select([sys.stdin], [], [], 0)[0]:
                return

    def acknowledge(partition, offset, value):
        acknowledged.add((partition, offset, value))
        times[partition].append(time.monotonic())

    def read(group, seen):
        def is_done():
            return deadline and (len(seen) >= len(acknowledged) or time.monotonic() > deadline)

        consume(bootstrap, topic, f"{topic}-{group}", seen, is_done)

    reader = threading.Thread(target=read, args=("live", live), daemon=True)
    reader.start()
    produce(bootstrap, topic, records, acknowledge, errors)
    deadline = time.monotonic() + DRAIN_S
    read("final", final)
    reader.join()
    if lost := acknowledged - final:
        errors.append(f"{len(lost)} acknowledged records are lost, such as {min(lost)}")
    if live != final:
        errors.append(f"the group's records and the final log differ in {len(live ^ final)}")
    if any(offset != int(value) for _, offset, value in final):
        errors.append("records are repeated or out of order")
    json.dump(
        {"acknowledged": len(acknowledged), "errors": errors[-5:], "times": times}, sys.stdout
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
