"""A static member rejoins a classic group without a rebalance."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import join_group, sync_group
from tests.support.classic_groups import connect, synced

if TYPE_CHECKING:
    from tests.support.kafka_client import KafkaClient

READS_T = b"\0\0\0\0\0\1\0\1t"


def join(client: KafkaClient, version: int, metadata: bytes = READS_T) -> Any:
    protocols = (join_group.JoinGroupRequestProtocol("range", metadata),)
    request = join_group.JoinGroupRequest("g", 600_000, 10_000, "", "one", "consumer", protocols)
    return client.ask(request, version)


def form(client: KafkaClient, assignment: bytes) -> Any:
    told = join(client, 9)
    parts = (sync_group.SyncGroupRequestAssignment(told.member_id, assignment),)
    assert synced(client, told, parts)[0] == 0
    return told


def test_a_leader_knows_that_it_leads() -> None:
    """Only the leader looks for added partitions, so these stayed unread (KIP-814)."""
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        first = form(client, b"mine")
        assert not first.skip_assignment
        again = join(client, 9)
        assert (again.leader, again.skip_assignment) == (again.member_id, True)
        assert again.members == ((again.member_id, "one", READS_T),)
        assert again.generation_id == first.generation_id
        assert synced(client, again) == (0, b"mine")
        older = join(client, 8)
        assert older.leader != older.member_id, "it could not be told to skip the assignment"


def test_an_id_that_was_not_stored_is_not_given_out() -> None:
    """The next coordinator fenced that id, which is fatal for a client (KAFKA-10284)."""
    with EmbeddedBroker(kafka=True) as broker:
        with connect(broker) as client:
            form(client, bytes(8_000_000))
            told = join(client, 9, READS_T + bytes(8_000_000))  # together too large for the log
            assert (told.error_code, told.member_id) == (Code.COORDINATOR_NOT_AVAILABLE, "")
        broker.restart()
        with connect(broker) as client:
            assert synced(client, join(client, 9))[0] == 0
