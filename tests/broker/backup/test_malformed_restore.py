"""Saved metadata with a field of the wrong type entered the metadata log, and failed there.

Every broker stopped at that entry, also after a restart, and also in a cluster that had topics.
"""

from __future__ import annotations

import msgpack
import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.controller.state import ClusterState
from streambus_client import Admin
from streambus_client.errors import BrokerError

FIELDS = {"index": 1, "next_producer_id": 5, "grants": 8, "quotas": 10, "links": 16}


def test_malformed_metadata_is_refused_before_it_enters_the_log() -> None:
    with EmbeddedBroker() as broker, Admin(broker.address) as admin:
        for place in FIELDS.values():
            row = msgpack.unpackb(ClusterState().encode())
            row[place] = "text"
            with pytest.raises(BrokerError, match="the saved metadata"):
                admin.begin_restore(msgpack.packb(row))
        broker.restart()
        assert admin.create_topic("t")


@pytest.mark.parametrize("next_partition_id", ["text", None, 1.5, 0, 2**63])
def test_a_counter_that_fails_at_the_next_topic_is_refused(next_partition_id: object) -> None:
    row = msgpack.unpackb(ClusterState().encode())
    row[2][1] = next_partition_id
    with EmbeddedBroker() as broker, Admin(broker.address) as admin:
        with pytest.raises(BrokerError, match="the saved metadata"):
            admin.begin_restore(msgpack.packb(row))
        assert admin.create_topic("t")
