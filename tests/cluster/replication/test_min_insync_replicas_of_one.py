"""``min_insync_replicas = 1`` was mistaken for "a majority", because 1 equals True."""

from streambus_broker.controller.election import min_in_sync_of
from streambus_broker.controller.records import PartitionRecord


def test_one_replica_suffices_if_topic_allows_it() -> None:
    record = PartitionRecord(1, (1, 2, 3), 1, 0, (1, 2, 3))
    assert min_in_sync_of(record, {"min_insync_replicas": 1}) == 1
    assert min_in_sync_of(record, {}) == 2
