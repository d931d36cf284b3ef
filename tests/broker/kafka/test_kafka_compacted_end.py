"""The end offset that Kafka clients get for a compacted log, before and after an upgrade."""

import pytest

from streambus_broker.config.features import Feature
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol import LATEST, kafka
from streambus_protocol.kafka.messages import list_offsets
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.upgrades.releases import two_releases


def end_and_last_record(client):
    wanted = list_offsets.ListOffsetsPartition(partition_index=0, timestamp=LATEST)
    request = list_offsets.ListOffsetsRequest(
        replica_id=-1, topics=(list_offsets.ListOffsetsTopic("t", (wanted,)),)
    )
    records = [each for each in client.read("t") if not each.header.flags]
    return client.ask(request, 5).topics[0].partitions[0].offset, records[-1].offsets[-1]


@pytest.mark.parametrize("marks_in_log", [0, 1])
def test_an_upgrade_keeps_the_end_offset(tmp_path, marks_in_log):
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=20)
    batch = kafka.encode_record_batch([b"old", None], [b"k", b"k"], base_timestamp_ms=0)
    with (
        two_releases(Feature.MARKS_BESIDE_LOG.level - marks_in_log),
        EmbeddedBroker(config) as broker,
        KafkaClient(broker.kafka_address) as client,
    ):
        client.create("t", 1, {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"})
        assert not client.produce("t", batch).error_code
        log = broker.broker.node.logs["t", 0]
        wait_until(lambda: log.compaction.cleaned_to == 2, "compaction")
        assert log.next_offset == 2 + marks_in_log
        assert end_and_last_record(client) == (2 + marks_in_log, 1)
    with EmbeddedBroker(config) as broker, KafkaClient(broker.kafka_address) as client:
        with Admin(broker.address) as admin:
            admin.alter_cluster({"level": Feature.MARKS_BESIDE_LOG.level})
        assert end_and_last_record(client) == (2 + marks_in_log, 1)
        base = client.produce("t", batch).base_offset
        assert end_and_last_record(client) == (base + 2, base + 1)
