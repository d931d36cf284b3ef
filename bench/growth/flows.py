"""The load of the soak test: each flow has a topic, a writer process and a reader process.

A writer sends numbered records on a fixed schedule. The reader stores each record's latency, from
its scheduled time, in shared memory. That array also shows which records were never read, and it
outlives a reader that is killed.
"""

from __future__ import annotations

import random
import struct
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import confluent_kafka

from streambus_client import Consumer, Producer, QueueConsumer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from ctypes import Array, c_float

_NUMBER = struct.Struct("<q")
_ABORTED = -1
_KEYS = 5003
_SESSION_MS = 6000
_TIMEOUT_S = 60

Burst = list[tuple[bytes, bytes]]
"""The keys and values that are due together."""


class Flow(NamedTuple):
    """One kind of traffic.

    Attributes:
        name: Names its topic and its group.
        bursts_per_s: How often the writer sends.
        burst_records: Records in each burst.
        write: Opens a producer, and sends the bursts.
        read: Opens a consumer, and reads until a time on the monotonic clock.
        is_transient: Each burst has a new producer, and the consumer is replaced every ten seconds.
    """

    name: str
    bursts_per_s: float
    burst_records: int
    write: Callable[[Run, Iterable[Burst]], None]
    read: Callable[[Run, float], None]
    is_transient: bool = False

    def count_due(self, elapsed_s: float) -> int:
        """The number of records that are due in the first ``elapsed_s`` of a run."""
        return max(0, int(elapsed_s * self.bursts_per_s)) * self.burst_records


class Run(NamedTuple):
    """A flow in progress.

    Attributes:
        flow: The kind of traffic.
        address: The bootstrap address.
        start_s: The schedule's start, on the system's monotonic clock.
        latencies_s: The latency of each record's first delivery, by number; 0 while it is unread.
    """

    flow: Flow
    address: str
    start_s: float
    latencies_s: Array[c_float]

    def due_s(self, number: int) -> float:
        """The time at which a record is to be sent."""
        return self.start_s + (number // self.flow.burst_records + 1) / self.flow.bursts_per_s

    def write(self) -> None:
        """Send all records."""
        if self.flow.is_transient:
            for burst in self._bursts():
                self.flow.write(self, [burst])
        else:
            self.flow.write(self, self._bursts())

    def read(self) -> None:
        """Read until the process is killed."""
        while True:
            self.flow.read(self, time.monotonic() + 10 if self.flow.is_transient else float("inf"))

    def receive(self, value: Any) -> None:
        """Record a delivery."""
        (number,) = _NUMBER.unpack_from(value)
        if number == _ABORTED:
            raise RuntimeError("a record of an aborted transaction was delivered")
        if not self.latencies_s[number]:
            self.latencies_s[number] = time.monotonic() - self.due_s(number)

    def _bursts(self) -> Iterator[Burst]:
        rng, size = random.Random(1), self.flow.burst_records
        values = [rng.randbytes(rng.randint(500, 1500)) for _ in range(997)]
        for first in range(0, len(self.latencies_s), size):
            burst = [
                (b"customer-%d" % (n % _KEYS), _NUMBER.pack(n) + values[n % len(values)])
                for n in range(first, first + size)
            ]
            time.sleep(max(0, self.due_s(first) - time.monotonic()))
            yield burst


def _write_native(run: Run, bursts: Iterable[Burst]) -> None:
    with Producer(run.address) as producer:
        for burst in bursts:
            for key, value in burst:
                producer.submit(run.flow.name, value, key=key)


def _write_transactions(run: Run, bursts: Iterable[Burst]) -> None:
    with Producer(run.address) as producer:
        for turn, burst in enumerate(bursts):
            with producer.transaction() as transaction:
                for key, value in burst:
                    transaction.send(run.flow.name, value, key=key)
            if turn % 10 == 0:
                with suppress(InterruptedError), producer.transaction() as transaction:
                    transaction.send(run.flow.name, _NUMBER.pack(_ABORTED))
                    producer.flush()
                    raise InterruptedError


def _write_kafka(run: Run, bursts: Iterable[Burst]) -> None:
    settings = {"bootstrap.servers": run.address, "enable.idempotence": True, "log_level": 3}
    producer = confluent_kafka.Producer(settings)
    for burst in bursts:
        for key, value in burst:
            producer.produce(run.flow.name, value, key=key)
        producer.poll(0)
    if producer.flush(_TIMEOUT_S):
        raise TimeoutError("the broker did not acknowledge the last records")


def _read_native(run: Run, until_s: float) -> None:
    name = run.flow.name
    with Consumer(run.address, name, group=name, start="earliest") as consumer:
        while time.monotonic() < until_s:
            for record in consumer.poll():
                run.receive(record.value)


def _read_queue(run: Run, _until_s: float) -> None:
    with QueueConsumer(run.address, run.flow.name, group=run.flow.name) as queue:
        queue.run(lambda record: run.receive(record.value), workers=4)


def _read_kafka(run: Run, until_s: float) -> None:
    settings = {
        "bootstrap.servers": run.address,
        "group.id": run.flow.name,
        "auto.offset.reset": "earliest",
        "enable.auto.offset.store": False,  # a killed reader must not have committed unread records
        "session.timeout.ms": _SESSION_MS,
        "heartbeat.interval.ms": _SESSION_MS // 3,
    }
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe([run.flow.name])
        while time.monotonic() < until_s:
            # consume() with a timeout would wait for a full batch.
            if (first := consumer.poll(1)) is None:
                continue
            for message in (first, *consumer.consume(5000, 0)):
                if message.error():
                    raise confluent_kafka.KafkaException(message.error())
                run.receive(message.value())
                consumer.store_offsets(message)


FLOWS = (  # the frequencies differ, so that the flows do not send in step
    Flow("native", 20.1, 50, _write_native, _read_native),
    Flow("confluent-kafka", 19.7, 50, _write_kafka, _read_kafka),
    Flow("compacted", 5.3, 20, _write_native, _read_native),
    Flow("queue", 4.9, 5, _write_native, _read_queue),
    Flow("transactions", 4.1, 10, _write_transactions, _read_native),
    Flow("transient-native", 0.53, 10, _write_native, _read_native, is_transient=True),
    Flow("transient-kafka", 0.47, 10, _write_kafka, _read_kafka, is_transient=True),
)
