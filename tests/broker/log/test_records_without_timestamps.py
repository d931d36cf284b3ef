"""Retention took the timestamp -1, which means none, for a time in 1969."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Importer, TopicPartition
from streambus_protocol import kafka
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize("imported", [True, False])
def test_records_age_from_their_arrival(tmp_path: Path, imported: bool) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=100)
    expired, timeless = (
        kafka.encode_record_batch([b"v"], base_timestamp_ms=time_ms, base_offset=offset)
        for offset, time_ms in enumerate((1000, -1))
    )
    with (
        EmbeddedBroker(config) as broker,
        Admin(broker.address) as admin,
        KafkaClient(broker.kafka_address or "") as client,
    ):
        admin.create_topic("t", partitions=1, config={"importing": imported, "retention_ms": -1})
        if imported:
            batches = kafka.detach_record_batch(expired) + kafka.detach_record_batch(timeless)
            with Importer(broker.address) as importer:
                importer.append(TopicPartition("t", 0), batches, start=0, end=2)
        else:
            for batch in (expired, timeless):
                assert not client.produce("t", batch).error_code
        admin.alter_topic("t", config={"importing": None, "retention_ms": 3_600_000})
        wait_until(lambda: admin.offsets("t")[0].earliest, "retention")
        assert [list(each.timestamps_ms) for each in client.read("t", offset=1)] == [[-1]]
