"""The cost of reading committed records from a topic without transactions."""

from __future__ import annotations

import tempfile
from functools import partial

from bench.cluster.running import TOPIC, VALUE, cluster
from bench.groups.commits import median_ms
from bench.report import Row, compare, interleave, ratio_at_most
from streambus_client import Consumer, Producer

_ROUNDS, _FETCHES = 200, 20
"""Many short turns: the noise of a machine is larger than the one percent that is looked for."""


def rows() -> list[Row]:
    """Fetch one record at a time with each isolation level, in turns."""
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
        cluster(directory) as brokers,
    ):
        with Producer(brokers.address) as producer:
            for _ in range(_FETCHES * (_ROUNDS + 1)):
                producer.send(TOPIC, VALUE)
        reader = partial(
            Consumer, brokers.address, TOPIC, start=0, prefetch_bytes_max=0, fetch_bytes_max=1,
            partition_bytes_max=1,
        )  # fmt: skip
        with reader(isolation="committed") as one, reader(isolation="uncommitted") as other:
            contenders = {
                name: partial(median_ms, _FETCHES, partial(consumer.poll, 1), lambda: True)
                for name, consumer in (("committed", one), ("uncommitted", other))
            }
            samples = interleave(contenders, repeats=_ROUNDS, warm_up=True)
    what, target = "fetch of a committed record, no transactions, p50", ratio_at_most(1.01)
    return [compare(what, samples, "ms", ours="committed", baseline="uncommitted", target=target)]
