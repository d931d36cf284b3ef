"""A fetch of a few kilobytes had millions of native records translated in one go."""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import Codec, encode_batch, kafka
from streambus_protocol.kafka.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.transactions.raw import RawProducer, end_of

BATCHES = 12
LARGE = encode_batch([bytes(4_000_000)], base_timestamp_ms=1_000, codec=Codec.ZSTD)


def offsets_in(records: bytes) -> list[int]:
    return [offset for each in kafka.iterate_records(records) for offset in each.offsets]


def test_the_rest_comes_with_the_next_fetches() -> None:
    with (
        EmbeddedBroker(kafka=True) as running,
        RawClient(running.address) as writer,
        KafkaClient(running.kafka_address or "") as reader,
    ):
        writer.create_topic("t", 2, retention_ms="-1")
        for _ in range(BATCHES):
            assert not writer.produce_batch("t", LARGE).error
        assert not writer.produce_batch("t", LARGE, partition=1).error

        found: list[int] = []
        while len(found) < BATCHES:  # all but the first fetch take the fast path
            more = offsets_in(reader.fetch("t", offset=len(found)).records)
            assert 0 < len(more) < BATCHES / 2
            found += more
        assert found == list(range(BATCHES))

        # A truncated response must not skip past the aborted records at the end of the log.
        aborted = RawProducer(writer).begin()
        assert not aborted.send("t", b"aborted").error
        assert not aborted.end(commit=False)
        wait_until(lambda: end_of(writer, "t", committed=True) > BATCHES, "the marker")
        room = BATCHES * len(LARGE) + len(aborted.batch(b"aborted"))
        both = tuple(FetchPartition(number, partition_max_bytes=room) for number in (0, 1))
        request = FetchRequest(isolation_level=1, topics=(FetchTopic("t", partitions=both),))
        first, second = reader.ask(request, 12).responses[0].partitions
        count = len(offsets_in(first.records))
        assert len(first.records) == count * len(kafka.unwrap_record_batch(LARGE))
        assert (second.error_code, len(second.records)) == (0, 0)
