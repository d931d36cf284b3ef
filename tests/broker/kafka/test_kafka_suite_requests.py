"""Settings and keys that the test suites of Kafka's clients use."""

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import incremental_alter_configs as configs
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until

BROKER, GROUP = 4, 32


def alter(client, kind, name, key, value):
    resource = configs.AlterConfigsResource(kind, name, (configs.AlterableConfig(key, 0, value),))
    return (
        client.ask(configs.IncrementalAlterConfigsRequest((resource,)), 1).responses[0].error_code
    )


@pytest.mark.parametrize("deadline", ["max.compaction.lag.ms", "segment.ms"])
def test_compaction_does_not_wait_for_the_retention_check(deadline):
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        client.create("t", 1, {"cleanup.policy": "compact", deadline: "100"})
        if deadline == "segment.ms":
            assert not alter(client, BROKER, "", "log.cleaner.backoff.ms", "500")
        for value in (b"old", b"new"):
            client.produce("t", kafka.encode_record_batch([value], [b"k"], base_timestamp_ms=1))
        wait_until(lambda: client.read("t")[0].values == [b"new"], "compaction", 40)


def test_lock_duration_has_the_native_range():
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        key = "share.record.lock.duration.ms"
        assert not alter(client, GROUP, "g", key, "3000")
        assert alter(client, GROUP, "g", key, "99") == Code.INVALID_CONFIG
        assert broker.broker.node.state.scoped_settings.of_group("g").lock_duration_ms == 3000


def test_share_partition_has_a_coordinator():
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        request = FindCoordinatorRequest(key_type=2, coordinator_keys=(f"a:b:{'A' * 22}:0", "g"))
        valid, invalid = client.ask(request, 6).coordinators
        assert f"{valid.host}:{valid.port}" == broker.kafka_address
        assert invalid.error_code == Code.INVALID_REQUEST
        assert client.ask(request, 5).coordinators[0].error_code == Code.INVALID_REQUEST
