"""``hatch run bench links``: a link's copy speed compared with a new replica's catch-up.

Both read from the same broker, and write to one other process, which syncs. The time runs from the
operator's request until the new replica is in sync, or the link's copy is committed.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING

from bench.cluster.running import TOPIC, cluster
from bench.report import Report, compare, interleave, ratio_at_least
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Producer, TopicPartition

if TYPE_CHECKING:
    from collections.abc import Callable

PARTITIONS, VALUE_BYTES = 4, 1000
_POLL_S, _WAIT_TIMEOUT_S = 0.02, 600.0


def _seconds_until(holds: Callable[[], bool], began_s: float) -> float:
    while not holds():
        if time.perf_counter() > began_s + _WAIT_TIMEOUT_S:
            raise TimeoutError(f"the copy is not complete after {_WAIT_TIMEOUT_S:g} s")
        time.sleep(_POLL_S)
    return time.perf_counter() - began_s


class CopyBenchmark:
    """A topic on broker 1 of the source, which is copied repeatedly."""

    def __init__(self, address: str, source: Admin, target: Admin, megabytes: int) -> None:
        self._address = address
        self._source = source
        self._target = target
        self._megabytes = megabytes

    def fill(self, batch_records: int) -> None:
        """Create the topic, with the given number of records per batch."""
        self._source.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=1)
        self._reassign((1,))
        values = [os.urandom(VALUE_BYTES) for _ in range(batch_records)]
        size_bytes = batch_records * VALUE_BYTES
        with Producer(self._address, acks=1) as producer:
            for _ in range(self._megabytes * 10**6 // (size_bytes * PARTITIONS)):
                for partition in range(PARTITIONS):
                    producer.submit_many(TOPIC, values, partition=partition)
                producer.flush()

    def _reassign(self, replicas: tuple[int, ...]) -> float:
        began_s, admin = time.perf_counter(), self._source
        admin.reassign({TopicPartition(TOPIC, each): replicas for each in range(PARTITIONS)})
        return _seconds_until(lambda: not admin.describe_cluster().troubles, began_s)

    def replicate(self) -> float:
        """Add a second replica, then remove it; return MB/s."""
        taken_s = self._reassign((1, 2))
        self._reassign((1,))
        return self._megabytes / taken_s

    def link(self) -> float:
        """Copy the topic over a new link, then delete the copy; return MB/s."""
        began_s, admin = time.perf_counter(), self._target
        admin.create_link("bench", self._address)
        taken_s = _seconds_until(
            lambda: [each.lag_records for each in admin.link_status("bench").topics] == [0], began_s
        )
        assert admin.offsets(TOPIC) == self._source.offsets(TOPIC)
        admin.delete_link("bench")
        admin.delete_topic(TOPIC)
        return self._megabytes / taken_s


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench links", description=__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument("--megabytes", type=int, default=400, help="size of the topic")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    given = {"megabytes": options.megabytes, "repeats": options.repeats}
    report = Report("links", title="Links between clusters", options=given)
    with ExitStack() as stack:
        folders = [stack.enter_context(tempfile.TemporaryDirectory()) for _ in range(2)]
        east, west = stack.enter_context(cluster(folders[0], 0)), ServerProcess(folders[1])
        west.start()
        stack.callback(west.stop)
        source, target = (stack.enter_context(Admin(each.address)) for each in (east, west))
        copies = CopyBenchmark(east.address, source, target, options.megabytes)
        for batch_records in (200, 8):
            copies.fill(batch_records)
            contenders = {"link": copies.link, "new replica": copies.replicate}
            samples = interleave(contenders, repeats=options.repeats, warm_up=True)
            what = f"link catch-up, batches of {batch_records * VALUE_BYTES // 1000} KB"
            bar = ratio_at_least(0.8)
            report.add(
                compare(what, samples, "MB/s", ours="link", baseline="new replica", target=bar)
            )
            source.delete_topic(TOPIC)
    return report.finish(save=options.record, strict=options.strict)
