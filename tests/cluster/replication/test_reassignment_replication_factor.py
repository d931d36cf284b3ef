"""A moving partition lists its old and its new replicas; both counted as the topic's factor."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.controller import commands as c
from streambus_client import Admin, TopicPartition
from tests.cluster.conftest import running_cluster
from tests.support import cluster_state as metadata
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from pathlib import Path


def test_partitions_that_are_added_during_a_move() -> None:
    state = metadata.cluster(3)
    metadata.apply(state, metadata.register(4))
    metadata.apply(state, c.Reassign((("t", 0, (1, 2, 4)),)))
    metadata.apply(state, c.AlterTopic("t", 2, {}, (), 1000))
    assert len(state.partition("t", 1).replicas) == 3


@pytest.mark.timeout(120)
def test_a_topic_that_is_purged_during_a_move(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster, Admin(cluster.bootstrap) as admin:
        admin.create_topic("t", partitions=1, replication_factor=1)
        holder, _ = cluster.record("t")
        controller = admin.describe_cluster().controller
        away = min({1, 2, 3} - {holder, controller})
        cluster.stop(away)  # so the move cannot end
        admin.reassign({TopicPartition("t", 0): [away]})
        done = streambus("topic", "purge", "t", "--yes", address=cluster.addresses[controller - 1])
        assert done.returncode == 0, done.stderr
        assert admin.describe_topic("t").replication_factor == 1
