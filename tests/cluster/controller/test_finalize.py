"""``cluster upgrade --finalize`` ended with 0 although a broker's release held the upgrade up."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.config.broker import BrokerConfig
from streambus_broker.embedded import EmbeddedBroker
from tests.cluster.controller.test_cluster_version import ONCE, broker, run_earlier
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from pathlib import Path


def test_a_script_learns_that_the_upgrade_is_not_final(tmp_path: Path) -> None:
    config = BrokerConfig(data_dir=str(tmp_path / "data"), listen="127.0.0.1:0", http="off")
    assert run_earlier(ONCE, config.data_dir).returncode == 0
    with EmbeddedBroker(config) as running:
        inside = running.broker
        assert inside is not None
        older = inside.quorum.propose(broker(2, 1, 1))
        asyncio.run_coroutine_threadsafe(older, inside.node.loop).result(20)
        for flags, code in ((), 0), (("--finalize", "--yes"), 8):
            done = streambus("cluster", "upgrade", *flags, address=running.address)
            assert b"broker 2 has an older release" in done.stderr
            assert done.returncode == code
