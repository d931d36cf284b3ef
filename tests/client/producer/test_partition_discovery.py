"""Regression: a blocking producer never noticed that a topic had gained partitions.

Only ``send`` refreshed metadata, and only for one topic. If another producer started later, the two
kept sending the same key to different partitions.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import pytest

from streambus_client import Consumer, Producer
from tests.client.stage import GroupHarness

if TYPE_CHECKING:
    from collections.abc import Callable


def send_beside_another_topic(producer: Producer, key: bytes) -> None:
    producer.send("other", b"")
    producer.send("t", b"", key=key)


def submit(producer: Producer, key: bytes) -> None:
    producer.submit("t", b"", key=key).result()


def submit_many(producer: Producer, key: bytes) -> None:
    producer.submit_many("t", [b""], [key]).result()


def transact(producer: Producer, key: bytes) -> None:
    with producer.transaction() as transaction:
        transaction.send("t", b"", key=key)


@pytest.mark.parametrize("write", [send_beside_another_topic, submit, submit_many, transact])
def test_keys_reach_the_new_partition(write: Callable[[Producer, bytes], None]) -> None:
    with (
        GroupHarness(records=0) as stage,
        Producer(stage.address, metadata_age_ms_max=100) as producer,
    ):
        stage.admin.create_topic("other")
        write(producer, b"")
        stage.admin.alter_topic("t", partitions=2)
        time.sleep(0.11)  # the producer's metadata is too old after this
        for number in range(20):
            write(producer, b"%d" % number)
        with Consumer(stage.address, "t") as consumer:
            assert all(consumer.latest().values())
