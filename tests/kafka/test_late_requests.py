"""A request arrives after its retry, on the connection that its client has given up.

Kafka's older transactions and its offset commits carry no number. Each case runs on both systems.
"""

from contextlib import ExitStack

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import BatchFlags, ProducerStamp, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from tests.kafka.conftest import java
from tests.kafka.differential.comparison import error_codes
from tests.kafka.differential.session import APIS, build, poll
from tests.support.kafka import needs_toolchains, running_kafka
from tests.support.kafka_client import KafkaClient

LATE = (
    "InitProducerId",
    "AddPartitionsToTxn",
    "Produce",
    "AddOffsetsToTxn",
    "TxnOffsetCommit",
    "EndTxn",
    "OffsetCommit",
)
TRANSIENT = {
    Code.COORDINATOR_LOAD_IN_PROGRESS, Code.COORDINATOR_NOT_AVAILABLE, Code.NOT_COORDINATOR,
    Code.CONCURRENT_TRANSACTIONS, Code.UNSTABLE_OFFSET_COMMIT, Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.NOT_LEADER_OR_FOLLOWER,
}  # fmt: skip


class Client(ExitStack):
    """A client whose first request of one API is held back, and retried on a new connection."""

    def __init__(self, address, late_api):
        super().__init__()
        self.address, self.late_api, self.late, self.errors = address, late_api, None, set()
        self.connect()

    def connect(self):
        self.connection = self.enter_context(KafkaClient(self.address))
        self.connection.ask(APIS["ApiVersions"].request(), 0)

    def ask(self, api, version, *fields):
        request = build(APIS[api].request, version, fields[0] if len(fields) == 1 else fields)
        if api == self.late_api and self.late is None:
            self.late = self.connection, request, version
            self.connect()
        response = poll(
            lambda: self.connection.ask(request, version),
            lambda response: TRANSIENT.isdisjoint(error_codes(response)),
        )
        self.errors |= set(error_codes(response)) - {0}
        return response

    def deliver_late(self):
        connection, request, version = self.late
        connection.ask(request, version)


def is_harmed(address, late_api):
    """Abort one transaction, and commit a second one, during which the late request arrives."""
    name, plain = late_api, f"plain-{late_api}"
    with Client(address, late_api) as client:
        ask = client.ask
        client.connection.create(name, config={"retention.ms": "-1"})
        for key_type in (0, 1):
            ask("FindCoordinator", 3, name, key_type)
        started = ask("InitProducerId", 1, name, 60_000)
        producer = started.producer_id, started.producer_epoch
        for number in (0, 1):
            fields = ("transactional_id", "producer_id", "producer_epoch", "topics")
            added = zip(fields, (name, *producer, [(name, [0])]), strict=True)
            ask("AddPartitionsToTxn", 1, {f"v3_and_below_{key}": value for key, value in added})
            stamp, flags = ProducerStamp(*producer, number), BatchFlags.TRANSACTIONAL
            batch = kafka.encode_record_batch(
                [b"v"], base_timestamp_ms=0, flags=flags, producer=stamp
            )
            ask("Produce", 9, name, -1, 30_000, [{"name": name, "partition_data": [(0, batch)]}])
            topics = [{"name": name, "partitions": [(0, number)]}]
            ask("AddOffsetsToTxn", 1, name, *producer, name)
            identity = dict(zip(fields, (name, *producer, topics), strict=True))
            ask("TxnOffsetCommit", 1, identity | {"group_id": name})
            ask("OffsetCommit", 7, {"group_id": plain, "topics": topics})
            if number:
                client.deliver_late()
            ask("EndTxn", 1, name, *producer, bool(number))
        wanted = {"topics": [(name, [0])], "require_stable": True}
        offsets = [
            ask("OffsetFetch", 7, wanted | {"group_id": group}).topics[0].partitions[0][1]
            for group in (name, plain)
        ]
        found = poll(
            lambda: client.connection.fetch(name, wait_ms=0),
            lambda found: found.last_stable_offset == found.high_watermark,
        )
        return (client.errors, offsets, found.high_watermark) != (set(), [1, 1], 4)


def harmful_requests(address):
    return {api for api in LATE if is_harmed(address, api)}


def test_only_a_late_start_harms_streambus():
    """It looks like a new instance, and fences the producer; the transaction aborts whole."""
    with EmbeddedBroker(kafka=True) as broker:
        assert harmful_requests(broker.kafka_address) == {"InitProducerId"}


@needs_toolchains
def test_more_requests_harm_kafka(tmp_path):
    java()
    with running_kafka(tmp_path) as address:
        assert harmful_requests(address) == {
            "InitProducerId",
            "TxnOffsetCommit",
            "EndTxn",
            "OffsetCommit",
        }
