"""A member exited if ``--join`` named an address that now belonged to another cluster.

That happens when the first broker loses its disk and bootstraps a new cluster. The next restart of
either other broker then lost the majority.
"""

from __future__ import annotations

import io
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.quorum.bootstrap import JoinError
from streambus_client import Admin
from tests.cluster.conftest import running_cluster, wait_for_failure
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_a_member_stays_with_its_cluster_and_a_lone_broker_is_refused(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "own") as own,
        running_cluster(tmp_path / "another", count=1) as another,
    ):
        own.stop(2)
        log = io.StringIO()
        config = replace(own.config(2), voters="", join=another.addresses[0])
        own.brokers[2] = member = EmbeddedBroker(config, log_stream=log)
        member.start()
        wait_until(lambda: "belongs to another one" in log.getvalue(), "the log names the flag")
        assert own.broker(2).failure is None
        own.wait_ready()
        with Admin(another.bootstrap) as admin:
            assert [each.node_id for each in admin.describe_cluster().members] == [1]

        another.stop(1)
        config = replace(another.config(1), voters="", join=own.addresses[0])
        assert isinstance(wait_for_failure(another, 1, config), JoinError)
