"""Large entries did not fit one batch of the coordination log, which stopped all periodic work.

The log was never shortened again, and no transaction of that broker timed out.
"""

from __future__ import annotations

from itertools import count, islice
from typing import TYPE_CHECKING

from streambus_broker.coordinators import shard
from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import join_group, sync_group
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    import pytest

    from tests.support.kafka_client import KafkaClient


def form(client: KafkaClient, group: str, size_bytes: int) -> int:
    """Form a group whose subscription and assignment have this size each; give the sync's code."""
    protocols = (join_group.JoinGroupRequestProtocol("range", bytes(size_bytes)),)
    joining = join_group.JoinGroupRequest(group, 600_000, 10_000, "", None, "consumer", protocols)
    told = client.ask(joining, 3)
    parts = (sync_group.SyncGroupRequestAssignment(told.member_id, bytes(size_bytes)),)
    request = sync_group.SyncGroupRequest(group, told.generation_id, told.member_id)
    return int(client.ask(request._replace(assignments=parts), 3).error_code)


def test_log_start_offset_advances(monkeypatch: pytest.MonkeyPatch) -> None:
    names = (name for name in map(str, count()) if coordination_partition(name) == 0)
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        for name in islice(names, 3):
            assert form(client, name, 3_000_000) == 0
        monkeypatch.setattr(shard, "REFRESH_RATIO", 0)
        assert broker.broker is not None
        log = broker.broker.node.logs[COORDINATION_TOPIC, 0]
        wait_until(lambda: log.local_start_offset, "a shorter log", 20)


def test_a_group_that_cannot_be_stored_is_refused() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        assert form(client, "g", 8_000_000) == Code.COORDINATOR_NOT_AVAILABLE
