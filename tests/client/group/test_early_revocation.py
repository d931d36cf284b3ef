"""A partition had no reader for five minutes: its KIP-848 member was never told of it.

The coordinator assigned and revoked it between two heartbeats, and waited for its return.
"""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
    TopicPartitions,
)
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until

PATIENT = {"rebalance_timeout_ms": 300_000}


def share(*members: Member) -> None:
    def is_even() -> bool:
        assert not any(member.beat() for member in members)
        return all(len(member.owned) == 4 // len(members) for member in members)

    wait_until(is_even, "an even share", 20)


def test_assign_and_revoke_between_heartbeats() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        client.create("t", 4)
        stays, leaves = Member(client, "stays", **PATIENT), Member(client, "leaves", **PATIENT)
        share(stays, leaves)
        assert broker.broker is not None
        coordinator = broker.broker.coordinators.latest_for_group("g")
        assert coordinator is not None
        leaves.beat(ConsumerGroupHeartbeatRequest("g", "leaves", -1))
        wait_until(lambda: len(coordinator.shard.groups["g"].owned["stays"]) == 4)
        comes = Member(client, "comes", **PATIENT)
        others = [Member(client, name, **PATIENT) for name in "ab"]
        wait_until(lambda: len(coordinator.sessions("g").revocation_deadlines) == 3)
        share(stays, comes, *others)


def test_assign_and_revoke_across_coordinator_change() -> None:
    with EmbeddedBroker(kafka=True) as broker:
        with connect(broker) as client:
            client.create("t", 4)
            first, second = Member(client, "one", **PATIENT), Member(client, "two", **PATIENT)
        broker.restart()
        with connect(broker) as client:
            first.client = second.client = client
            assert broker.broker is not None
            coordinator = broker.broker.coordinators.latest_for_group("g")
            assert coordinator is not None
            wait_until(lambda: coordinator.sessions("g").revocation_deadlines)
            owned = (TopicPartitions(first.topic_id, (0, 1, 2, 3)),)
            full = first.first._replace(member_epoch=first.epoch, topic_partitions=owned)
            for _ in range(2):
                assert not client.ask(full, 1).error_code
            assert not second.beat(second.first._replace(member_epoch=second.epoch))
            assert not second.owned, "the first member still reads them"
            assert not first.beat(full)
            share(first, second)
