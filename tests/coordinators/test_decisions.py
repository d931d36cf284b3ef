"""A coordinator writes each decision as one batch, so a crash leaves no partial decision."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.coordinators.entries import Kind, decode_entry
from streambus_client import Admin
from streambus_protocol import (
    COORDINATION_TOPIC,
    DescribeGroupsRequest,
    GroupHeartbeatResponse,
    coordination_partition,
    decode_columns,
    iterate_batches,
)
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.cluster.mutant_injection import injected
from tests.coordinators.test_claims import beat
from tests.coordinators.world import GROUP
from tests.support.seeded_bugs import Mutant

if TYPE_CHECKING:
    from pathlib import Path

PARTITIONS = 5
MUTANT = Mutant(
    "decision-in-two-batches",
    "coordinators.coordinator",
    "Coordinator._write",
    "appended = append(self._node, self.replica, batch, ACKS_ALL)",
    "appended, *_ = [append(self._node, self.replica, encode_batch([values[i]], [keys[i]],"
    " base_timestamp_ms=0), ACKS_ALL) for i in range(len(keys))]",
    "a crash leaves half a decision",
)


def claims_by_batch(path: Path) -> list[int]:
    """Have a member join; count the partitions that each batch of the log gives to it."""
    with EmbeddedBroker(config_for(path)) as broker, RawClient(broker.address) as client:
        client.create_topic("t", partitions=PARTITIONS)
        with Admin(broker.address) as admin:
            admin.reset_group("first", {})  # has the coordinators' log made
        client.call(DescribeGroupsRequest(None, details=False))  # and read
        answer = client.call(beat("me"))
        assert isinstance(answer, GroupHeartbeatResponse)
        assert len(answer.gained) == PARTITIONS
        log = client.fetch(COORDINATION_TOPIC, 0, partition=coordination_partition(GROUP))
        found = []
        for _, batch in iterate_batches(log.batches):
            columns = decode_columns(batch)
            assert columns.keys is not None
            entries = [
                decode_entry(key or b"", value)
                for key, value in zip(columns.keys, columns.values, strict=True)
            ]
            found.append(sum(each is not None and each.key.kind == Kind.CLAIM for each in entries))
        return [count for count in found if count]


def test_all_partitions_are_assigned_in_one_batch(tmp_path: Path) -> None:
    assert claims_by_batch(tmp_path) == [PARTITIONS]


def test_partial_decision_is_detected(tmp_path: Path) -> None:
    with injected(MUTANT), pytest.raises(AssertionError):
        assert claims_by_batch(tmp_path) == [PARTITIONS]
