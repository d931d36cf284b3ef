"""The offsets of several partitions had expired, and the error named only the last one.

The others stayed paused without a word, and were never read.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from streambus_broker import EmbeddedBroker, broker
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import OffsetOutOfRangeError
from tests.broker.conftest import config_for
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    import pytest


def test_a_program_that_seeks_after_each_error_reads_all_partitions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker, "EXPIRE_S", 0.1)
    config = config_for(tmp_path, group_retention_ms=1000)
    with EmbeddedBroker(config) as running, Admin(running.address) as admin:
        admin.create_topic("t", partitions=3)
        with Producer(running.address) as producer:
            for partition in range(3):
                producer.send("t", b"x", partition=partition)
        with Consumer(running.address, "t", group="g", start="earliest") as consumer:
            for _ in range(3):
                assert consumer.poll(1, timeout=30)
            consumer.commit()
        wait_until(lambda: all(each.expired for each in admin.describe_group("g").partitions))
        read: list[int] = []
        deadline = time.monotonic() + 20
        with Consumer(running.address, "t", group="g") as consumer:
            while len(read) < 3 and time.monotonic() < deadline:
                try:
                    read += [record.partition for record in consumer.poll()]
                except OffsetOutOfRangeError as error:
                    (where,) = (each for each in consumer.assignment() if str(each) in str(error))
                    consumer.seek(*where, "earliest")
        assert sorted(read) == [0, 1, 2]
