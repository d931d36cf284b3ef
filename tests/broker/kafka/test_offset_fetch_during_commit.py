"""OffsetFetch read its offsets only after its wait for the disk.

If the lease had lapsed by then, it raised an error among the callbacks of the sync. The broker
confirmed no write ever after.
"""

from __future__ import annotations

import threading

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import offset_commit, offset_fetch
from tests.support.classic_groups import connect
from tests.support.waiting import wait_until

ROW = offset_commit.OffsetCommitRequestPartition(0, 5)
COMMIT = offset_commit.OffsetCommitRequest(
    "g", -1, "", topics=(offset_commit.OffsetCommitRequestTopic("t", partitions=(ROW,)),)
)
FETCHES = {
    7: offset_fetch.OffsetFetchRequest("g", None),
    8: offset_fetch.OffsetFetchRequest(
        groups=(offset_fetch.OffsetFetchRequestGroup("g", topics=None),)
    ),
}


@pytest.mark.parametrize("version", FETCHES)
def test_expired_lease_does_not_block_the_response(version: int) -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as writer, connect(broker) as reader:
        writer.create("t")
        assert broker.broker is not None
        node = broker.broker.node
        durability, replica = node.durability, broker.broker.coordinators.for_group("g").replica
        held, until_s = threading.Event(), node.leads_until_s

        def lease_after_the_sync(ends_s: float) -> None:
            last = node.store.tree.last_sequence
            durability.when_durable(last, lambda _: setattr(node, "leads_until_s", ends_s))

        def hold_the_disk() -> None:
            if not durability._idle:
                node.loop.call_later(0.01, hold_the_disk)
                return
            durability._idle = False
            lease_after_the_sync(0.0)
            held.set()

        def sync_without_a_lease() -> None:
            lease_after_the_sync(until_s)
            durability._request_sync()

        node.loop.call_soon_threadsafe(hold_the_disk)
        assert held.wait(20)
        writer.send(COMMIT, 8)
        wait_until(lambda: len(replica.waiting) == 1)
        reader.send(FETCHES[version], version)
        wait_until(lambda: len(replica.waiting) == 2)
        node.loop.call_soon_threadsafe(sync_without_a_lease)
        reader.socket.settimeout(15)
        answer = reader.receive()
        (topic,) = answer.topics or answer.groups[0].topics
        assert topic.partitions[0].committed_offset == 5
        assert not writer.receive().topics[0].partitions[0].error_code
        batch = kafka.encode_record_batch([b"later"], base_timestamp_ms=0)
        wait_until(lambda: not writer.produce("t", batch).error_code)
