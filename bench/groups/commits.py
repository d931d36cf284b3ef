"""A commit and a transaction of one record, beside a send with ``acks=all`` to three brokers."""

from __future__ import annotations

import contextlib
import statistics
import tempfile
import time
from functools import partial
from typing import TYPE_CHECKING

from bench.cluster.running import TOPIC, VALUE, cluster
from bench.report import Row, compare, interleave, ratio_at_most
from streambus_client import Admin, Consumer, Producer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ROUNDS = 25
RESULTS = "results"
_SEND = "send, acks=all"


def median_ms(count: int, step: Callable[[], object], poll: Callable[[], object]) -> float:
    """Time a step so often, each time after ``poll`` has given a record."""
    times = []
    for _ in range(count):
        while not poll():
            continue
        began = time.perf_counter()
        step()
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1e3


def records_needed(count: int) -> int:
    """Commits and transactions take a record each, in all rounds and in the warm-up."""
    return 2 * count * (ROUNDS + 1)


@contextlib.contextmanager
def measurements(
    address: str, count: int, replicas: int
) -> Iterator[dict[str, Callable[[], float]]]:
    """Fill the topic; give functions that measure a send, a commit and a transaction, in ms."""
    with (
        Admin(address) as admin,
        Producer(address, acks="all") as producer,
        Consumer(address, TOPIC, group="commits", start="earliest", commit="manual") as consumer,
    ):
        admin.create_topic(RESULTS, partitions=1, replication_factor=replicas)
        producer.submit_many(TOPIC, [VALUE] * records_needed(count)).result()

        def transact() -> None:
            with producer.transaction(consumer) as transaction:
                transaction.send(RESULTS, VALUE)

        poll = partial(consumer.poll, max_records=1)
        yield {
            _SEND: partial(median_ms, count, partial(producer.send, RESULTS, VALUE), lambda: True),
            "commit": partial(median_ms, count, consumer.commit, poll),
            "transaction": partial(median_ms, count, transact, poll),
        }


def rows(count: int) -> list[Row]:
    """Medians over many short rounds of each, in turns."""
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
        cluster(directory) as brokers,
        measurements(brokers.address, count, replicas=3) as contenders,
    ):
        samples = interleave(contenders, repeats=ROUNDS, warm_up=True)
    return [
        compare(
            f"{name} of one record, 3 replicas, p50", samples, "ms", ours=name, baseline=_SEND,
            target=ratio_at_most(limit),
        )
        for name, limit in (("commit", 1.2), ("transaction", 4.0))
    ]  # fmt: skip
