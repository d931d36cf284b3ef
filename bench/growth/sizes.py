"""One broker grows step by step in one dimension; each function yields the sizes it has reached."""

from __future__ import annotations

import random
import resource
import shutil
import socket
import tempfile
from contextlib import ExitStack
from typing import TYPE_CHECKING

from bench.client.latency import VALUE
from streambus_client import Admin, Consumer, Producer
from streambus_protocol import HandshakeRequest, encode_frame, encode_message

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_LARGE_VALUE_BYTES = 100_000
_LARGE_PARTITIONS = 10
_SPARE_DISK_BYTES = 20 * 10**9


def partitions(address: str, sizes: Sequence[int]) -> Iterator[int]:
    """Create partitions, and write a record to each."""
    with Admin(address) as admin, Producer(address) as producer:
        for before, size in zip((0, *sizes), sizes, strict=False):
            topic = f"up-to-{size}"
            admin.create_topic(topic, partitions=size - before)
            for partition in range(size - before):
                producer.submit(topic, VALUE, partition=partition)
            producer.flush()
            yield size


def connections(address: str, sizes: Sequence[int]) -> Iterator[int]:
    """Open connections, which shake hands and then stay idle."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, max(soft, 2 * sizes[-1])), hard))
    host, _, port = address.rpartition(":")
    hello = encode_frame(0, 0, 0, 1, encode_message(HandshakeRequest("bench", "0", None), 0))
    with ExitStack() as stack:
        for before, size in zip((0, *sizes), sizes, strict=False):
            for _ in range(size - before):
                connection = stack.enter_context(socket.create_connection((host, int(port))))
                connection.sendall(hello)
                if not connection.recv(4096):
                    raise RuntimeError("the broker closed a connection")
            yield size


def gigabytes(address: str, sizes: Sequence[int]) -> Iterator[int]:
    """Write records of 100 KB through a producer; stop early where the disk would get too full."""
    value = random.Random(1).randbytes(_LARGE_VALUE_BYTES)
    column = [value] * (10**9 // _LARGE_VALUE_BYTES // _LARGE_PARTITIONS)
    with Admin(address) as admin:
        admin.create_topic("large", partitions=_LARGE_PARTITIONS)
    with Producer(address, acks=1, delivery_timeout_ms=600_000) as producer:
        for size in range(1, sizes[-1] + 1):
            if shutil.disk_usage(tempfile.gettempdir()).free < _SPARE_DISK_BYTES + 10**9:
                print(f"stopped at {size - 1} GB: the disk has too little room")
                yield size - 1
                return
            for partition in range(_LARGE_PARTITIONS):
                producer.submit_many("large", column, partition=partition)
            producer.flush()
            if size in sizes:
                with Consumer(address, "large", start=size * len(column) // 2) as consumer:
                    assert consumer.poll(1, timeout=60)[0].value == value
                yield size
