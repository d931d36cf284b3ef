"""Retention expired records early if a producer misstated a batch's largest timestamp.

Sarama leaves it at -1. `Conn` of kafka-go uses the last record's timestamp. KafkaJS ignores the
records that it stamps with the current time.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import pytest
from crc32c import crc32c

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import Codec, kafka
from streambus_protocol.kafka.messages import list_offsets
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def claiming(largest_ms: int, base_timestamp_ms: int, deltas: list[int], codec: Codec) -> bytes:
    values = [b"value"] * len(deltas)
    batch = kafka.encode_record_batch(
        values, base_timestamp_ms=base_timestamp_ms, timestamp_deltas=deltas, codec=codec
    )
    checked = batch[21:35] + largest_ms.to_bytes(8, signed=True) + batch[43:]
    return batch[:17] + int(crc32c(checked)).to_bytes(4) + checked


@pytest.mark.parametrize("checks", [True, False])
def test_records_count_by_their_own_timestamps(tmp_path: Path, checks: bool) -> None:
    config = config_for(
        tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=100, kafka_check_records=checks
    )
    now_ms = int(time.time() * 1000)
    with EmbeddedBroker(config) as broker, KafkaClient(broker.kafka_address or "") as client:
        client.create("t")
        for base_ms, deltas, codec in (
            (1000, [0], Codec.NONE),
            (now_ms, [0, 9, 5], Codec.GZIP),
            (now_ms, [0], Codec.NONE),
        ):
            assert not client.produce("t", claiming(-1, base_ms, deltas, codec)).error_code
        wait_until(lambda: client.fetch("t", offset=4, wait_ms=0).log_start_offset, "retention")
        kept = client.read("t", offset=1)
        assert [one.header.max_timestamp_ms for one in kept] == [now_ms + 9, now_ms]
        rows = (list_offsets.ListOffsetsPartition(0, -1, now_ms + 6),)
        request = list_offsets.ListOffsetsRequest(
            -1, 0, (list_offsets.ListOffsetsTopic("t", rows),)
        )
        assert client.ask(request, 7).topics[0].partitions[0].offset == 2


@pytest.mark.parametrize("count", [1, 40], ids=["few records", "a run of one size"])
def test_an_old_record_does_not_take_new_ones_with_it(tmp_path: Path, count: int) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=100)
    now_ms = int(time.time() * 1000)
    with EmbeddedBroker(config) as broker, KafkaClient(broker.kafka_address or "") as client:
        client.create("t")
        for deltas in ([0], [now_ms - 1000] * count + [0]):
            assert not client.produce("t", claiming(1000, 1000, deltas, Codec.NONE)).error_code
        end = count + 2
        wait_until(lambda: client.fetch("t", offset=end, wait_ms=0).log_start_offset, "retention")
        assert client.fetch("t", offset=end, wait_ms=0).log_start_offset == 1
        assert [one.header.max_timestamp_ms for one in client.read("t", offset=1)] == [now_ms]
