"""The group metrics that kafka_exporter dashboards use."""

from __future__ import annotations

import urllib.request
from typing import TYPE_CHECKING

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.broker.conftest import config_for

if TYPE_CHECKING:
    from pathlib import Path


def test_metrics_have_the_names_of_kafka_exporter(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("orders")
            for number in range(30):
                producer.send("orders", b"%d" % number)
        with Consumer(broker.address, "orders", group="billing", start="earliest") as consumer:
            while not consumer.committed().get(("orders", 0)):  # type: ignore[call-overload]  # equal to a TopicPartition
                consumer.poll(max_records=10, timeout=1.0)
                consumer.commit()
            page = f"http://{broker.http_address}/metrics/kafka"
            with urllib.request.urlopen(page, timeout=60) as answer:
                text = answer.read().decode()
    labels = 'consumergroup="billing",partition="0",topic="orders"'
    assert f"kafka_consumergroup_current_offset{{{labels}}} 10.0\n" in text
    assert f"kafka_consumergroup_lag{{{labels}}} 20.0\n" in text
    sums = 'consumergroup="billing",topic="orders"'
    assert f"kafka_consumergroup_current_offset_sum{{{sums}}} 10.0\n" in text
    assert f"kafka_consumergroup_lag_sum{{{sums}}} 20.0\n" in text
    assert 'kafka_consumergroup_members{consumergroup="billing"} 1.0\n' in text
