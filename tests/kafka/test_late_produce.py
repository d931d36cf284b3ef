"""A batch that was never stored arrives after its transaction was aborted. Runs on both systems."""

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import BatchFlags, ProducerStamp, kafka
from tests.kafka.conftest import java
from tests.kafka.differential.comparison import error_codes
from tests.kafka.differential.session import APIS, build, poll
from tests.support.kafka import needs_toolchains, running_kafka
from tests.support.kafka_client import KafkaClient

MOMENTS = ("aborted", "added", "added-in-new-epoch", "written")
"""The producer's last step before the late batch arrives."""


def is_stored(address, moment):
    name = moment
    with KafkaClient(address) as old, KafkaClient(address) as new:

        def ask(api, version, fields):
            request = build(APIS[api].request, version, fields)
            return poll(lambda: new.ask(request, version), lambda got: not any(error_codes(got)))

        def add(producer):
            keys = ("transactional_id", "producer_id", "producer_epoch", "topics")
            fields = zip(keys, (name, *producer, [(name, [0])]), strict=True)
            ask("AddPartitionsToTxn", 1, {f"v3_and_below_{key}": value for key, value in fields})

        def produce(producer, sequence, value):
            stamp, flags = ProducerStamp(*producer, sequence), BatchFlags.TRANSACTIONAL
            batch = kafka.encode_record_batch(
                [value], base_timestamp_ms=0, flags=flags, producer=stamp
            )
            return name, -1, 30_000, [{"name": name, "partition_data": [(0, batch)]}]

        old.create(name, config={"retention.ms": "-1"})
        ask("FindCoordinator", 3, (name, 1))
        started = ask("InitProducerId", 1, (name, 60_000))
        producer = started.producer_id, started.producer_epoch
        add(producer)
        ask("Produce", 9, produce(producer, 0, b"first"))
        late = build(APIS["Produce"].request, 9, produce(producer, 1, b"late"))
        ask("EndTxn", 1, (name, *producer, False))
        poll(lambda: new.fetch(name, wait_ms=0), lambda got: got.last_stable_offset == 2)
        if moment == "added-in-new-epoch":
            started = ask("InitProducerId", 3, (name, 60_000, *producer))
            producer = started.producer_id, started.producer_epoch
        if moment != "aborted":
            add(producer)
        if moment == "written":
            ask("Produce", 9, produce(producer, 1, b"second"))
        end = new.fetch(name).high_watermark
        old.ask(late, 9)
        return new.fetch(name).high_watermark > end


def check(address):
    """In the same epoch, the batch looks exactly like the next transaction's first batch."""
    assert [each for each in MOMENTS if is_stored(address, each)] == ["added"]


def test_streambus_stores_a_late_batch_only_as_the_first_of_the_same_epoch():
    with EmbeddedBroker(kafka=True) as broker:
        check(broker.kafka_address)


@needs_toolchains
def test_kafka_does_the_same(tmp_path):
    java()
    with running_kafka(tmp_path) as address:
        check(address)
