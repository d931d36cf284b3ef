"""A broker under unthrottled load for a long time, with retention and with clients that die.

Two producers submit keyed records as fast as they can, one with ``acks=1`` and one with
``acks="all"``. Two members of a group read them. After each reading, one of the four is killed
with SIGKILL and started again. A client that ends by itself fails the run.
"""

from __future__ import annotations

import multiprocessing
import time
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from bench.growth.gauge import Reading, monitored_broker
from bench.programs.contenders import KEYS, VALUE
from streambus_client import Admin, Consumer, Producer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from ctypes import c_longlong
    from multiprocessing.process import BaseProcess
    from typing import Literal

_TOPIC = "soak"
_PARTITIONS = 8
_RETENTION = {"retention_bytes": "64MB"}
"""For each partition: retention begins within the first minutes."""
_SPAWN = multiprocessing.get_context("spawn")


class Moment(NamedTuple):
    """One reading, and the totals of the run until then.

    Attributes:
        elapsed_s: Time since the clients were started.
        reading: Latency, memory and descriptors.
        written: Records that the broker has appended.
        deleted: Records that retention has deleted.
        consumed: Records that the group's members have received.
        processor_s: Processor time of the broker.
    """

    elapsed_s: float
    reading: Reading
    written: int
    deleted: int
    consumed: int
    processor_s: float


def _produce(address: str, acks: Literal[1, "all"]) -> None:
    with Producer(address, acks=acks, delivery_timeout_ms=600_000) as producer:
        while True:
            for key in KEYS:
                producer.submit(_TOPIC, VALUE, key=key)


def _consume(address: str, consumed: c_longlong) -> None:
    with Consumer(
        address, _TOPIC, group="soak", start="earliest", out_of_range="earliest"
    ) as consumer:
        for batch in consumer.batches():
            consumed.value += len(batch.values)


def _start_process(program: Callable[[], None]) -> BaseProcess:
    process = _SPAWN.Process(target=program, daemon=True)
    process.start()
    return process


def _kill(process: BaseProcess) -> None:
    process.kill()
    process.join()


def run_soak(seconds: float, interval_s: float) -> Iterator[Moment]:
    """Run the load for ``seconds``, and take a reading every ``interval_s`` if the machine can.

    Raises:
        RuntimeError: A client ended by itself; it has printed why.
    """
    with monitored_broker("--retention-check-ms=5000") as gauge, Admin(gauge.address) as admin:
        admin.create_topic(_TOPIC, partitions=_PARTITIONS, config=_RETENTION)
        counters = [_SPAWN.RawValue("q"), _SPAWN.RawValue("q")]
        programs = [partial(_produce, gauge.address, 1), partial(_produce, gauge.address, "all")]
        programs += [partial(_consume, gauge.address, counter) for counter in counters]
        clients = [_start_process(program) for program in programs]
        began_s = time.monotonic()
        try:
            for turn in count(1):
                time.sleep(max(0, began_s + turn * interval_s - time.monotonic()))
                if not all(client.is_alive() for client in clients):
                    raise RuntimeError("a client of the soak ended by itself")
                reading = gauge.read()
                partitions = admin.describe_topic(_TOPIC).partitions
                yield Moment(
                    time.monotonic() - began_s,
                    reading,
                    sum(each.latest for each in partitions),
                    sum(each.earliest for each in partitions),
                    sum(counter.value for counter in counters),
                    gauge.cpu_s(),
                )
                if time.monotonic() >= began_s + seconds:
                    return
                victim = turn % len(clients)
                _kill(clients[victim])
                clients[victim] = _start_process(programs[victim])
        finally:
            for client in clients:
                _kill(client)
