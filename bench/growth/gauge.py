"""A broker under observation, and the readings that every curve is made of."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, NamedTuple

import psutil

from bench.client import servers
from bench.client.latency import SEND_BYTES, VALUE, echo_us, median_us
from bench.report import interleave
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Consumer, Producer

if TYPE_CHECKING:
    from collections.abc import Iterator

_TOPIC = "gauge"


class Reading(NamedTuple):
    """The state of a broker at one moment.

    Attributes:
        send_us: Median time of a ``send`` with ``acks=1``.
        fetch_us: Median time to fetch one record that is ready.
        echo_us: Median round trip to a TCP echo, which shows how busy the machine was.
        memory_mib: Resident memory of the broker and its helper processes.
        descriptors: Open files and sockets of the broker.
    """

    send_us: float
    fetch_us: float
    echo_us: float
    memory_mib: float
    descriptors: int


class Gauge:
    """Takes readings of one broker through a topic of its own.

    Attributes:
        address: Where the broker listens.
    """

    def __init__(self, broker: ServerProcess, echo: str) -> None:
        self.address = broker.address
        self._process = psutil.Process(broker.pid)
        self._echo = echo
        with Admin(self.address) as admin:
            admin.create_topic(_TOPIC, partitions=1)

    def read(self, calls: int = 500, repeats: int = 5) -> Reading:
        """Time ``repeats`` rounds of ``calls`` round trips each, then look at the process."""
        with Producer(self.address, acks=1) as producer:
            first = producer.send(_TOPIC, VALUE).offset
            times = interleave(
                {
                    "send": lambda: median_us(lambda: producer.send(_TOPIC, VALUE), calls),
                    "echo": lambda: echo_us(self._echo, *SEND_BYTES, calls),
                },
                repeats=repeats,
            )
        with Consumer(
            self.address, _TOPIC, start=first, prefetch_bytes_max=0, partition_bytes_max=1
        ) as consumer:
            fetch_us = median_us(lambda: consumer.poll(1, timeout=60)[0], calls * repeats)
        family = [self._process, *self._process.children()]
        return Reading(
            times["send"].median,
            fetch_us,
            times["echo"].median,
            sum(map(_resident_bytes, family)) / 2**20,
            self._process.num_fds(),
        )

    def cpu_s(self) -> float:
        """Processor time that the broker's own process has used so far."""
        used = self._process.cpu_times()
        return float(used.user + used.system)


def _resident_bytes(process: psutil.Process) -> int:
    try:
        return int(process.memory_info().rss)
    except psutil.NoSuchProcess:  # an idle helper has just ended
        return 0


@contextmanager
def monitored_broker(*flags: str) -> Iterator[Gauge]:
    """Run a broker with these flags on a temporary directory, which is deleted afterwards."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="streambus-bench-"))
        broker = ServerProcess(directory, flags=flags)
        stack.callback(broker.stop)
        broker.start()
        yield Gauge(broker, stack.enter_context(servers.echo(*SEND_BYTES)))
        broker.check()
