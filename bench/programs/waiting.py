"""The latency of a record from a producing program to a waiting consumer.

One program also times a send followed by a fetch. That sum is the latency without overlap and
without wake-ups.
"""

from __future__ import annotations

import os
import struct
import subprocess
import sys
import tempfile
import time
from functools import partial
from itertools import count

from bench.client import servers
from bench.client.latency import SEND_BYTES, echo_us, median_us
from bench.programs.contenders import StreamBus, times_us
from bench.report import Row, compare, compare_latencies, interleave, ratio_at_most
from streambus_client import Admin, Consumer, Producer

_STAMP = struct.Struct(">q")
_FILLING = b"v" * 92
_PAUSE_S = 0.0005
"""Between two records, so that the consumer waits again."""
_numbers = count()


def rows(repeats: int, records: int = 1_000) -> list[Row]:
    """Measure, in turns with their baselines, on whatever cores there are."""
    with servers.broker() as address, tempfile.NamedTemporaryFile() as file:
        ways = compare_latencies(
            "end-to-end latency",
            partial(end_to_end_latencies_us, address, records),
            "send + fetch",
            partial(_send_and_fetch_us, address, records),
            repeats=repeats,
            p50=ratio_at_most(1.5),
            p99=ratio_at_most(3),
        )
        synced = compare_latencies(
            "send, acks=all",
            partial(StreamBus(address, "all").send, records // 4),
            "write + fdatasync",
            partial(times_us, partial(_write_and_sync, file.fileno()), records // 4),
            repeats=repeats,
            p50=ratio_at_most(1.2),
        )
        return [*ways, *synced, _syncing_echo(file.fileno(), repeats, records // 4)]


def _syncing_echo(file: int, repeats: int, calls: int) -> Row:
    """The floor of a synced ``send``: a server that only writes, syncs and answers."""
    what, plain = "echo with fdatasync, p50", "write + fdatasync"
    with tempfile.NamedTemporaryFile() as log, servers.echo(*SEND_BYTES, log.name) as echo:
        turns = {
            what: partial(echo_us, echo, *SEND_BYTES, calls),
            plain: partial(median_us, partial(_write_and_sync, file), calls),
        }
        return compare(what, interleave(turns, repeats=repeats), "µs", ours=what, baseline=plain)


def _new_topic(address: str) -> str:
    topic = f"waiting-{next(_numbers)}"
    with Admin(address) as admin:
        admin.create_topic(topic, partitions=1)
    return topic


def end_to_end_latencies_us(address: str, records: int) -> list[float]:
    """Send records to a consumer that waits in another process: µs until it has each."""
    topic = _new_topic(address)
    command = [sys.executable, "-m", "bench.programs.waiting", address, topic, str(records)]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as consumer,
        Producer(address, acks=1) as producer,
    ):
        assert consumer.stdout is not None
        assert consumer.stdout.readline() == "ready\n"
        for _ in range(records):
            producer.send(topic, _STAMP.pack(time.monotonic_ns()) + _FILLING)
            time.sleep(_PAUSE_S)
        return [float(word) for word in consumer.stdout.readline().split()]


def _consume(address: str, topic: str, records: int) -> None:
    """The other program: wait for records, and print how long each was on its way."""
    taken_us: list[float] = []
    with Consumer(address, topic, start="earliest") as consumer:
        consumer.positions()
        print("ready", flush=True)
        while len(taken_us) < records:
            for record in consumer.poll():
                (sent_ns,) = _STAMP.unpack_from(record.value or b"")
                taken_us.append((time.monotonic_ns() - sent_ns) / 1e3)
    print(*taken_us, flush=True)


def _send_and_fetch_us(address: str, records: int) -> list[float]:
    topic, taken_us = _new_topic(address), []
    with (
        Producer(address, acks=1) as producer,
        Consumer(address, topic, start="earliest", prefetch_bytes_max=0) as consumer,
    ):
        for _ in range(records):
            began = time.perf_counter()
            producer.send(topic, _FILLING)
            assert len(consumer.poll()) == 1
            taken_us.append((time.perf_counter() - began) * 1e6)
            time.sleep(_PAUSE_S)
    return taken_us


def _write_and_sync(file: int) -> None:
    os.write(file, _FILLING * 2)  # about what the log holds for one record
    os.fdatasync(file)


if __name__ == "__main__":
    _consume(sys.argv[1], sys.argv[2], int(sys.argv[3]))
