"""After a restart of its coordinator, a KIP-848 member got no more topics by its pattern.

librdkafka repeats its whole subscription only after an error.
"""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
)
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until


def test_a_later_topic_is_assigned() -> None:
    with EmbeddedBroker(kafka=True) as broker:
        with connect(broker) as client:
            client.create("t")
            member = Member(client, "one", subscribed_topic_names=(), subscribed_topic_regex="t.*")
        broker.restart()
        with connect(broker) as client:
            client.create("t2")

            def reads_both() -> bool:
                told = client.ask(ConsumerGroupHeartbeatRequest("g", "one", member.epoch), 1)
                if told.error_code == Code.NOT_COORDINATOR:
                    told = client.ask(member.first._replace(member_epoch=member.epoch), 1)
                assert not told.error_code
                return told.assignment is not None and len(told.assignment[0]) == 2

            wait_until(reads_both, "both topics", 20)
