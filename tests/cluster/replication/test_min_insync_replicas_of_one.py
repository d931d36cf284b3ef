"""``min_insync_replicas = 1`` was taken for "a majority", because 1 equals True."""

from streambus_broker.controller.election import min_in_sync_of
from streambus_broker.controller.records import PartitionRecord


def test_one_replica_is_enough_where_the_topic_says_so() -> None:
    record = PartitionRecord(1, (1, 2, 3), 1, 0, (1, 2, 3))
    assert min_in_sync_of(record, {"min_insync_replicas": 1}) == 1
    assert min_in_sync_of(record, {}) == 2
