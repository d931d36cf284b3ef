"""A batch that cannot be read stops the compaction of its log alone, and health says so."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_broker.log.keys import TOTALS_BYTES, batch_key, partition_of
from streambus_client import Admin, Consumer, Producer
from streambus_storage import LSMTree, Options

if TYPE_CHECKING:
    from pathlib import Path

TOPICS = ("damaged", "sound")
PROBLEM = "not compacted: damaged[0]"


def fill(address: str) -> None:
    with Producer(address, acks="all") as producer:
        for topic in TOPICS:
            for _ in range(100):
                producer.send(topic, bytes(500), key=b"the only one")


def damage(directory: Path) -> None:
    """Change one byte of the first stored batch, which belongs to the older topic."""
    with LSMTree.open(str(directory / "data"), Options(key_partitioner=partition_of)) as tree:
        key, found = next(tree.scan(batch_key(1, 0)))
        value = bytearray(found)
        value[TOTALS_BYTES + 100] ^= 1
        tree.put(key, value, sync=True)


def count(address: str, topic: str) -> int:
    """How many records a consumer gets."""
    with Consumer(address, topic, start="earliest") as consumer:
        return len(consumer.poll(max_records=1_000, timeout=30))


def test_one_damaged_log_stops_no_other_compaction(tmp_path: Path) -> None:
    config = BrokerConfig(
        data_dir=str(tmp_path), listen="127.0.0.1:0", http="off", retention_check_ms=200
    )
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
        for topic in TOPICS:
            admin.create_topic(topic, partitions=1)
        fill(broker.address)
    damage(tmp_path)
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
        for topic in TOPICS:
            admin.alter_topic(topic, config={"cleanup_policy": "compact"})
        ends_s = time.monotonic() + 60
        while count(broker.address, "sound") > 1 or PROBLEM not in str(admin.health()):
            assert time.monotonic() < ends_s
            time.sleep(0.1)
