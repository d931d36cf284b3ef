"""A compacted topic as users meet it: a broker process that is killed while it cleans."""

from __future__ import annotations

import math
import signal
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import MissingKeyError
from tests.broker.lifecycle.test_process import Process
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

KEYS = 1_000
VALUE_BYTES = 1_024


def read(address: str) -> tuple[int, dict[bytes | None, bytes | None]]:
    """Read the topic from start to end; count the records, and keep the last of each key."""
    found: dict[bytes | None, bytes | None] = {}
    count = 0
    with Admin(address) as admin:
        end = admin.offsets("t")[0].latest
    with Consumer(address, "t", start="earliest") as consumer:
        while next(iter(consumer.positions().values()), 0) < end:
            for record in consumer.poll(max_records=10_000, timeout=1):
                found[record.key] = record.value
                count += 1
    return count, found


def test_a_topic_shrinks_to_each_keys_last_record_though_its_broker_is_killed(
    tmp_path: Path,
) -> None:
    seed = 11
    random = Random(seed)
    last: dict[bytes, bytes] = {}
    flags = ("--retention-check-ms", "100")
    process = Process(tmp_path, *flags)
    with Admin(process.address) as admin:
        admin.create_topic("t", partitions=1, config={"cleanup_policy": "compact"})
    for _ in range(3):
        with Producer(process.address, acks="all") as producer:
            for _ in range(3):
                for number in range(KEYS):
                    key = b"key-%d" % number
                    last[key] = random.randbytes(VALUE_BYTES)
                    producer.submit("t", last[key], key=key)
                producer.flush()
        process.end(signal.SIGKILL)  # at an arbitrary point in the cleaning
        process = Process(tmp_path, *flags)

    def size_bytes() -> float:
        try:
            return sum(path.stat().st_size for path in (tmp_path / "data").iterdir())
        except FileNotFoundError:  # it is just deleting files
            return math.inf

    wait_until(lambda: size_bytes() <= 1.3 * KEYS * VALUE_BYTES, pause_s=0.2)
    count, found = read(process.address)
    assert found == last, seed
    assert count <= 1.3 * KEYS
    process.end(signal.SIGTERM)


def test_a_record_without_a_key_is_refused_and_the_others_are_not() -> None:
    with EmbeddedBroker() as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1, config={"cleanup_policy": "compact,delete"})
        with Producer(broker.address) as producer:
            producer.send("t", b"v", key=b"k")
            with pytest.raises(MissingKeyError, match="give every record one"):
                producer.send("t", b"v")
            with pytest.raises(MissingKeyError):
                producer.submit("t", b"v").result(30)
            producer.send("t", None, key=b"k")
        assert read(broker.address) == (2, {b"k": None})
        admin.alter_topic("t", config={"cleanup_policy": "delete"})
        with Producer(broker.address) as producer:
            producer.send("t", b"v")


def test_a_small_topic_that_is_all_in_memory_is_read_as_it_was_compacted(tmp_path: Path) -> None:
    config = BrokerConfig(
        data_dir=str(tmp_path), listen="127.0.0.1:0", http="off", retention_check_ms=100
    )
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1, config={"cleanup_policy": "compact"})
        with Producer(broker.address) as producer:
            for number in range(100):
                producer.send("t", b"%d" % number * 500, key=b"the only one")
        wait_until(
            lambda: read(broker.address)[0] < 50, pause_s=0.2
        )  # later ones are left until there are more
        assert read(broker.address)[1] == {b"the only one": b"99" * 500}
