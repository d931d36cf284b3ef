"""How small a compacted topic becomes: keys that are overwritten many times."""

from __future__ import annotations

import os
import random
import tempfile
import time

from bench.broker.rows import running_broker
from bench.report import Row, ratio_at_most
from streambus_client import Admin, Producer

VALUE_BYTES = 1_024
_KEYS_AT_ONCE = 2_000


def compaction(keys: int, rounds: int) -> list[Row]:
    """Write every key repeatedly; compare the disk usage with each key's last record."""
    largest = last_bytes = 0
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
        running_broker("--retention-check-ms=1000", directory=directory) as broker,
    ):
        with Admin(broker.address) as admin:
            admin.create_topic("t", partitions=1, config={"cleanup_policy": "compact"})
        began_s = time.perf_counter()
        with Producer(broker.address, acks=1) as producer:
            for _ in range(rounds):
                last_bytes = _write(producer, keys)
                largest = max(largest, _size_bytes(directory))
        written_s = time.perf_counter() - began_s
        size_bytes, settled_s = _wait_for_stable_size(directory, 30 + keys / 5_000)
    mib = 1 << 20
    note = (
        f"written in {written_s:.0f} s, {largest / last_bytes:.1f} × live data at peak;"
        f" settled {settled_s:.0f} s later"
    )
    return [
        Row(f"{keys:,} keys of 1 KiB overwritten {rounds} times, on disk", size_bytes / mib, "MiB",
            "live data", last_bytes / mib, target=ratio_at_most(1.3), note=note)
    ]  # fmt: skip


def _write(producer: Producer, keys: int) -> int:
    """Write each key once, in an order of its own; return how many bytes keys and values have."""
    order = list(range(keys))
    random.shuffle(order)
    size_bytes = 0
    for start in range(0, keys, _KEYS_AT_ONCE):
        names = [b"key-%d" % number for number in order[start : start + _KEYS_AT_ONCE]]
        data = random.randbytes(VALUE_BYTES * len(names))
        values = [data[at : at + VALUE_BYTES] for at in range(0, len(data), VALUE_BYTES)]
        producer.submit_many("t", values, keys=names)
        size_bytes += len(data) + sum(map(len, names))
    producer.flush()
    return size_bytes


def _size_bytes(directory: str) -> int:
    data = os.path.join(directory, "data")
    size_bytes = 0
    for name in os.listdir(data):
        try:
            size_bytes += os.stat(os.path.join(data, name)).st_size
        except FileNotFoundError:  # merged meanwhile
            continue
    return size_bytes


def _wait_for_stable_size(directory: str, quiet_s: float) -> tuple[int, float]:
    """Wait until the size has not changed for some time; return it, and when it was reached."""
    before, began_s = -1, time.perf_counter()
    since_s = began_s
    while time.perf_counter() - since_s < quiet_s:
        size_bytes = _size_bytes(directory)
        if size_bytes != before:
            before, since_s = size_bytes, time.perf_counter()
        time.sleep(0.2)
    return before, since_s - began_s
