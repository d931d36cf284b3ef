"""A coordinator kept the subscription of every KIP-848 member that had not left by itself."""

from __future__ import annotations

import gc

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.group.member_assignment import MemberAssignment
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
)
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.support.classic_groups import connect


def holdings() -> int:
    gc.collect()
    return sum(type(each) is MemberAssignment for each in gc.get_objects())


def test_memory_does_not_grow_with_non_members() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        client.create("t", 2)
        member = Member(client, "stays")
        before = holdings()
        for number in range(200):
            beat = ConsumerGroupHeartbeatRequest("g", f"expelled-{number}", 7)
            assert client.ask(beat, 1).error_code == Code.UNKNOWN_MEMBER_ID
        assert holdings() - before < 10
        assert (member.beat(), member.owned) == (0, {0, 1})
