"""A consumer added a topic to its subscription before it had noticed a new partition of another.

It began that partition at its end, and skipped the records that were there.
"""

from __future__ import annotations

import time

from streambus_client import Consumer, Producer
from tests.client.stage import GroupHarness


def test_the_new_partition_is_read_from_its_first_record() -> None:
    with GroupHarness() as stage, Consumer(stage.address, "t", metadata_age_ms_max=100) as consumer:
        assert consumer.positions() == {("t", 0): 10}
        stage.admin.create_topic("other")
        stage.admin.alter_topic("t", partitions=2)
        with Producer(stage.address) as producer:
            producer.send("t", b"new", partition=1)
        time.sleep(0.1)  # the consumer's metadata is too old after this
        consumer.subscribe(["t", "other"])
        assert consumer.positions() == {("t", 0): 10, ("t", 1): 0, ("other", 0): 0}
