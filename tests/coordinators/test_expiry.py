"""A group that returns after its offsets have expired is notified, and does not start over."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker, broker
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import OffsetOutOfRangeError
from tests.broker.conftest import config_for

if TYPE_CHECKING:
    from pathlib import Path

WAIT_S_MAX = 60.0


def test_group_is_notified_of_expired_offsets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker, "EXPIRE_S", 0.1)
    config = config_for(tmp_path, group_retention_ms=1000)
    with EmbeddedBroker(config) as running, Admin(running.address) as admin:
        admin.create_topic("orders")
        with Producer(running.address) as producer:
            producer.send("orders", b"1")
        with Consumer(running.address, "orders", group="billing", start="earliest") as consumer:
            assert consumer.poll(timeout=WAIT_S_MAX)
            consumer.commit()
        deadline = time.monotonic() + WAIT_S_MAX
        while not admin.describe_group("billing").partitions[0].expired:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        with (
            Consumer(running.address, "orders", group="billing") as consumer,
            pytest.raises(OffsetOutOfRangeError, match="has expired"),
        ):
            consumer.poll(timeout=WAIT_S_MAX)
        with Consumer(
            running.address, "orders", group="billing", out_of_range="earliest"
        ) as consumer:
            assert [record.value for record in consumer.poll(timeout=WAIT_S_MAX)] == [b"1"]
