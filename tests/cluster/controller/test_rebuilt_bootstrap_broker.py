"""A first voter that lost its disk and came back with ``join`` stayed a learner forever."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

from tests.cluster.conftest import running_cluster
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_a_voter_that_joins_with_an_empty_directory_gets_its_vote_back(tmp_path: Path) -> None:
    with running_cluster(tmp_path, broker_timeout_ms=2000) as cluster:
        cluster.stop(1)
        shutil.rmtree(tmp_path / "1")
        other = cluster.broker(2)
        wait_until(lambda: other.node.state.brokers[1].fenced, "the loss is noticed")
        config = cluster.config(1, voters="", join=cluster.addresses[1], broker_timeout_ms=2000)
        cluster.start(1, config)
        cluster.wait_ready()
        rebuilt = cluster.broker(1)
        assert rebuilt.node.state.brokers[1].vote
        wait_until(lambda: 1 in rebuilt.quorum.membership.voters, "it votes again")
