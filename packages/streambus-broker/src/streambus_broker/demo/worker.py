"""A worker of the demo's consumer group: counts each line exactly once, until it is stopped.

    python -m streambus_broker.demo.worker ADDRESS TOPIC RESULTS

Each result record gives an offset range of a partition, and the number of lines and bytes in that
range. The result and the consumer's offsets are committed in one transaction.
"""

from __future__ import annotations

import itertools
import json
import sys

from streambus_client import Consumer, Producer, Record

RECORDS_MAX = 2_000
GROUP = "counting"


def partition_of(record: Record) -> int:
    """The partition of a record."""
    return record.partition


def result_of(run: list[Record]) -> bytes:
    """Count the records of one partition."""
    size_bytes = sum(len(record.value or b"") for record in run)
    return json.dumps([run[0].partition, run[0].offset, run[-1].offset + 1, size_bytes]).encode()


def main() -> None:
    """Run the worker."""
    address, topic, results = sys.argv[1:]
    with (
        Producer(address) as producer,
        Consumer(address, topic, group=GROUP, start="earliest") as consumer,
    ):
        while True:
            with producer.transaction(consumer) as transaction:
                records = sorted(consumer.poll(RECORDS_MAX, timeout=0.5), key=partition_of)
                for _, run in itertools.groupby(records, key=partition_of):
                    transaction.send(results, result_of(list(run)))


if __name__ == "__main__":
    main()
