"""A topic was deleted and made again between two heartbeats, and its KIP-848 member was not told.

Assignments name topics by their ids, so the member kept an assignment of the deleted topic.
"""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol.kafka.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
)
from tests.broker.kafka.test_kafka_admin import id_of
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until


def test_the_member_gets_the_new_id() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        client.create("t", 2)
        member = Member(client, "one")
        assert broker.broker is not None
        coordinator = broker.broker.coordinators.latest_for_group("g")
        assert coordinator is not None
        group = coordinator.shard.groups["g"]
        before = list(group.owned["one"])
        with Admin(broker.address) as admin:
            admin.delete_topic("t")
        client.create("t", 2)
        wait_until(lambda: group.owned.get("one", before) > before, "new claims")
        told = client.ask(ConsumerGroupHeartbeatRequest("g", "one", member.epoch), 1)
        assert told.assignment == (((id_of(client, "t"), (0, 1)),),)
