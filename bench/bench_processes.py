"""``hatch run bench processes``: what ``serve --processes N`` sustains, against one process.

Four producers replay encoded Kafka Produce requests, so that no client library limits the rate.
Each has a connection to every process, with five requests in flight. A request has 50 batches of
two keyed records of about 500 bytes, with ``acks=all``. The topic has 50 partitions for each of the
N processes. A turn fails unless the end offsets equal the acknowledged records. Needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import selectors
import socket
import struct
import tempfile
import time
from functools import partial
from typing import TYPE_CHECKING

import psutil
from kafka.record.default_records import DefaultRecordBatchBuilder

from bench.report import Report, compare, interleave, ratio_at_least
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin

if TYPE_CHECKING:
    from collections.abc import Iterator

_PRODUCERS, _IN_FLIGHT, _BATCHES, _RECORDS = 4, 5, 50, 2
_RESPONSE_BYTES = 23 + 30 * _BATCHES
_FLOOR, _GOAL = 0.75, 0.9  # for each process
_TIMEOUT_S = 60


def _encode_request(rng: random.Random, partitions: list[int]) -> bytes:
    """A Produce request of version 7 for the topic ``t``."""
    header = struct.pack(">hhih", 0, 7, 1, 0)
    parts = [header, struct.pack(">hhiih1si", -1, -1, 30_000, 1, 1, b"t", _BATCHES)]
    for partition in rng.sample(partitions, _BATCHES):
        builder = DefaultRecordBatchBuilder(2, 0, 0, -1, -1, -1, 1 << 20)
        for offset in range(_RECORDS):
            key, value = b"customer-%d" % rng.randrange(10**7), rng.randbytes(rng.randint(250, 750))
            builder.append(offset, None, key, value, [("type", b"order")])
        batch = builder.build()
        parts += struct.pack(">ii", partition, len(batch)), batch
    return sum(map(len, parts)).to_bytes(4) + b"".join(parts)


def _replay(requests: dict[int, Iterator[bytes]], seconds: float) -> int:
    """Send each port its requests for a while; return the number of acknowledged records."""
    end_s, sent, answered = time.monotonic() + seconds, 0, 0
    unread: dict[socket.socket, int] = {}
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
        for port in [*requests] * _PRODUCERS:
            link = stack.enter_context(socket.create_connection(("127.0.0.1", port), _TIMEOUT_S))
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(link, selectors.EVENT_READ, (link, requests[port]))
            link.sendall(b"".join(itertools.islice(requests[port], _IN_FLIGHT)))
            sent += _IN_FLIGHT
        while answered < sent:
            if not (events := selector.select(_TIMEOUT_S)):
                raise TimeoutError("the brokers do not respond")
            for link, source in (key.data for key, _ in events):
                if not (data := link.recv(1 << 16)):
                    raise ConnectionError("a broker closed its connection")
                count, unread[link] = divmod(unread.get(link, 0) + len(data), _RESPONSE_BYTES)
                answered += count
                if time.monotonic() < end_s:
                    link.sendall(b"".join(itertools.islice(source, count)))
                    sent += count
    return answered * _BATCHES * _RECORDS


def _pin(service: psutil.Process) -> None:
    """Confine each broker process, with its threads, to a core of its own."""
    cores = itertools.cycle(sorted(os.sched_getaffinity(0)))
    for process, core in zip(service.children() or [service], cores, strict=False):
        for thread in process.threads():
            os.sched_setaffinity(thread.id, {core})


def _turn(count: int, options: argparse.Namespace, *, is_pinned: bool) -> float:
    """Measure the records per second of a new service with ``count`` processes."""
    rng = random.Random(1)
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder,
        contextlib.ExitStack() as stack,
    ):
        server = ServerProcess(folder, flags=["--processes", str(count)])
        stack.callback(server.stop)
        server.start()
        admin = stack.enter_context(Admin(server.address))
        admin.create_topic("t", partitions=_BATCHES * options.processes)
        partitions = admin.describe_topic("t").partitions
        requests: dict[int, Iterator[bytes]] = {}
        for broker in admin.describe_cluster().members:
            led = [each.partition for each in partitions if each.leader == broker.node_id]
            requests[broker.port] = itertools.cycle([_encode_request(rng, led) for _ in range(101)])
        warm_up = _replay(requests, 1)
        if is_pinned:
            _pin(psutil.Process(server.pid))
        began_s = time.monotonic()
        records = _replay(requests, options.seconds)
        rate = records / (time.monotonic() - began_s)
        if sum(each.latest for each in admin.offsets("t")) != warm_up + records:
            raise RuntimeError("the brokers refused some requests")
    return rate


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench processes", description=__doc__)
    parser.add_argument("--processes", type=int, default=2, help="processes to compare with one")
    parser.add_argument("--seconds", type=float, default=5, help="length of a measurement")
    parser.add_argument("--repeats", type=int, default=3, help="measurements of each contender")
    parser.add_argument("--record", action="store_true", help="save the results")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a floor is missed")
    options = parser.parse_args(arguments)
    shown = {name: getattr(options, name) for name in ("processes", "seconds", "repeats")}
    report, count = Report("processes", title="Several processes", options=shown), options.processes
    for what, is_pinned in (("one core each", True), ("not pinned", False)):
        turn = partial(_turn, options=options, is_pinned=is_pinned)
        contenders = {"several": partial(turn, count), "one process": partial(turn, 1)}
        report.add(
            compare(
                f"{count} processes, {what}",
                interleave(contenders, repeats=options.repeats),
                "records/s",
                ours="several",
                baseline="one process",
                target=ratio_at_least(_FLOOR * count),
                note=f"goal {_GOAL * count:g} ×",
            )
        )
    return report.finish(save=options.record, strict=options.strict)
