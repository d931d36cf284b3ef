"""Three brokers lose all their disks under load: how many seconds of records does that cost?"""

from __future__ import annotations

import random
import shutil
import time
from typing import TYPE_CHECKING

from bench.operations.backup import restore_into, wait_saved
from bench.report import Row, Sample, at_most
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin, Consumer, Producer

if TYPE_CHECKING:
    from pathlib import Path

_PARTITIONS = 3
_LOSS_S_MAX = 10


def loss(folder: Path, repeats: int) -> list[Row]:
    """Kill everything at random moments, restore, and compare each record."""
    sample = Sample(tuple(_lost_s(folder / str(each)) for each in range(repeats)))
    what = "all disks lost under load: age of the oldest lost record, max"
    return [Row(what, sample.high, "s", target=at_most(_LOSS_S_MAX), sample=sample)]


def _lost_s(folder: Path) -> float:
    url = folder / "backup"
    url.mkdir(parents=True)
    old, new = (
        ClusterProcesses(str(folder / each), local_addresses(3), "t") for each in ("old", "new")
    )
    sent: dict[tuple[int, int], tuple[float, bytes]] = {}
    try:
        old.start()
        with Admin(old.address) as admin, Producer(old.address) as producer:
            admin.create_topic("t", partitions=_PARTITIONS)
            admin.start_backup(str(url))
            wait_saved(old.address)
            ends_s = time.monotonic() + _LOSS_S_MAX + random.uniform(1, 4)
            while time.monotonic() < ends_s:
                value = random.randbytes(10_000)
                done = producer.send("t", value, partition=len(sent) % _PARTITIONS)
                sent[done.partition, done.offset] = time.monotonic(), value
            for server in old.servers.values():
                server.kill()
        shutil.rmtree(folder / "old")
        new.start()
        restore_into(new.address, str(url))
        with Consumer(new.address, "t", start="earliest") as consumer:
            while records := consumer.poll(timeout=2):
                for record in records:
                    assert sent.pop((record.partition, record.offset))[1] == record.value
    finally:
        old.stop()
        new.stop()
    return ends_s - min((time_s for time_s, _ in sent.values()), default=ends_s)
