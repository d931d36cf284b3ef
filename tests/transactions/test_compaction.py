"""After DeleteRecords into an open transaction, compaction took its batch for committed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import (
    BatchFlags,
    FetchPartition,
    FetchRequest,
    ProducerStamp,
    encode_batch,
    iterate_batches,
)
from streambus_protocol.kafka.messages import delete_records
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.transactions.raw import RawProducer, end_of

if TYPE_CHECKING:
    from pathlib import Path


def test_records_stay_hidden_after_the_abort(tmp_path: Path) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=10)
    with (
        EmbeddedBroker(config) as running,
        RawClient(running.address) as client,
        KafkaClient(running.kafka_address or "") as admin,
    ):
        client.create_topic(
            "t", cleanup_policy="compact,delete", max_compaction_lag_ms="1", retention_ms="-1"
        )
        transaction = RawProducer(client).begin()
        batch = encode_batch(
            [b"deleted", b"aborted"],
            [b"a", b"b"],
            base_timestamp_ms=1_000,
            flags=BatchFlags.TRANSACTIONAL,
            producer=ProducerStamp(transaction.id, 0, 0),
        )
        assert not client.produce_batch("t", batch, acks=-1).error
        first = delete_records.DeleteRecordsPartition(0, 1)
        topic = delete_records.DeleteRecordsTopic("t", (first,))
        (answer,) = admin.ask(delete_records.DeleteRecordsRequest((topic,), 9000), 2).topics
        assert answer.partitions[0].low_watermark == 1

        assert running.broker is not None
        [job] = [each for each in running.broker.jobs.jobs if "compact" in each.name]
        runs = job.runs
        wait_until(lambda: job.runs > runs + 5, "some rounds of compaction")
        assert not transaction.end(commit=False)
        wait_until(lambda: end_of(client, "t", committed=True) > 2, "the marker")

        wanted = FetchPartition("t", 0, 1, -1, 1 << 20)
        found = client.call(FetchRequest(0, 1, 1 << 20, (wanted,), None, True), 2).partitions[0]
        assert not found.error
        assert all(each.flags & BatchFlags.CONTROL for each, _ in iterate_batches(found.batches))
