"""A running backup's cost to a producer, and the speed of a restore."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from bench.broker.rows import running_broker
from bench.report import Row, Sample, compare, interleave, percentile, ratio_at_least, ratio_at_most
from streambus_broker.backup.coordinator import SAVE_S
from streambus_client import Admin, Producer

if TYPE_CHECKING:
    from collections.abc import Sequence

_OTHER_DEVICE = "/dev/shm"  # a backup does not belong on the broker's disk
_RESTORED_MB = 500
_LOADS = {"sequential": 0.0, "500 records/s": 0.002}
"""Seconds from one send to the next."""
_SAVED, _PLAIN = _CONTENDERS = ("ours", "no backup")


def wait_saved(address: str) -> None:
    """Wait until the present moment can be restored, if the cluster has a backup."""
    now_ms = time.time() * 1000
    with Admin(address) as admin:
        while (status := admin.backup_status()).url and (status.last_ms or 0) < now_ms:
            time.sleep(0.05)


def restore_into(address: str, url: str) -> None:
    """Run ``streambus restore``."""
    command = [sys.executable, "-m", "streambus_client", "restore", url, "--yes", "-b", address]
    subprocess.run(command, check=True, capture_output=True)


def latency(folder: Path, repeats: int) -> list[Row]:
    """Send to a broker with a backup and to one without, in turns; then swap the two.

    The broker that starts first was 2 to 3 % slower also where neither had a backup. So each
    contender starts first in one half, and each half has ``repeats`` rounds.
    """
    halves = [
        _measure_in_order(folder / str(number), order, repeats)
        for number, order in enumerate((_CONTENDERS, _CONTENDERS[::-1]))
    ]
    return [
        compare(
            f"send during backup, acks=all, 1 KiB, {load}, p99",
            {
                name: Sample(tuple(each for half in halves for each in half[load][name].values))
                for name in _CONTENDERS
            },
            "ms",
            ours=_SAVED,
            baseline=_PLAIN,
            target=ratio_at_most(1.05),
        )
        for load in _LOADS
    ]


def _measure_in_order(
    folder: Path, order: Sequence[str], repeats: int
) -> dict[str, dict[str, Sample]]:
    """Start the contenders in this order; give their percentiles by load and name."""
    with (
        tempfile.TemporaryDirectory(dir=_OTHER_DEVICE) as url,
        running_broker(directory=str(folder / "first")) as first,
        running_broker(directory=str(folder / "second")) as second,
    ):
        brokers = dict(zip(order, (first.address, second.address), strict=True))
        for name, address in brokers.items():
            with Admin(address) as admin:
                admin.create_topic("t")
                if name == _SAVED:
                    admin.start_backup(url)
        wait_saved(brokers[_SAVED])
        return {
            load: interleave(
                {name: partial(_p99_ms, each, pace_s) for name, each in brokers.items()},
                repeats=repeats,
            )
            for load, pace_s in _LOADS.items()
        }


def _p99_ms(address: str, pace_s: float) -> float:
    """Send until the backup has saved once more. A paced send counts from when it was due."""
    value, times_ms = os.urandom(1024), []
    with Producer(address) as producer:
        producer.send("t", value)
        due_s = time.perf_counter()
        ends_s = due_s + SAVE_S + 0.5
        while due_s < ends_s:
            if (early_s := due_s - time.perf_counter()) > 0:
                time.sleep(early_s)
            producer.send("t", value)
            now_s = time.perf_counter()
            times_ms.append((now_s - due_s) * 1000)
            due_s = due_s + pace_s if pace_s else now_s
    wait_saved(address)  # the rest of this turn's records must not be saved in the other's turn
    return percentile(times_ms, 0.99)


def restore(folder: Path, repeats: int) -> list[Row]:
    """Restore a backup into a new broker, beside a synced copy of the backup's folder."""
    url = str(folder / "backup")
    os.mkdir(url)
    with running_broker() as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=4)
        admin.start_backup(url)
        values = [os.urandom(1000) for _ in range(1000)]
        with Producer(broker.address) as producer:
            for _ in range(_RESTORED_MB):
                producer.submit_many("t", values)
        wait_saved(broker.address)
    files = [each for each in Path(url).rglob("*") if each.is_file()]
    size_mb = sum(each.stat().st_size for each in files) / 1e6

    def ours() -> float:
        with running_broker() as target, Admin(target.address) as admin:
            admin.describe_cluster()
            began_s = time.perf_counter()
            restore_into(target.address, url)
            took_s = time.perf_counter() - began_s
            assert sum(each.latest for each in admin.offsets("t")) == _RESTORED_MB * len(values)
        return size_mb / took_s

    def copy() -> float:
        with tempfile.TemporaryDirectory(dir=folder) as target:
            began_s = time.perf_counter()
            for source in files:
                with open(Path(target, source.name), "wb", buffering=0) as file:
                    file.write(source.read_bytes())
                    os.fdatasync(file.fileno())
            return size_mb / (time.perf_counter() - began_s)

    baseline = "copy + fdatasync"
    found = interleave({"ours": ours, baseline: copy}, repeats=repeats)
    note, target = f"{size_mb:.0f} MB, including CLI startup", ratio_at_least(0.5)
    return [
        compare(
            "restore into one broker",
            found,
            "MB/s",
            ours="ours",
            baseline=baseline,
            target=target,
            note=note,
        )
    ]
