"""`cluster restart` did not wait for a broker that had registered again since the command began."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING

import pytest

from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from pathlib import Path

_NOTE_EPOCH_AND_RESTART = """
import pathlib, sys, streambus_client
with streambus_client.Admin(sys.argv[1]) as admin:
    pathlib.Path(sys.argv[2]).write_text(str(admin.describe_cluster().members[1].epoch))
    admin.alter_member(2, "restart")
"""


@pytest.mark.timeout(300)  # it starts processes, and a busy machine takes its time
def test_a_broker_that_is_named_twice_is_waited_for_twice(tmp_path: Path) -> None:
    cluster = ClusterProcesses(str(tmp_path), local_addresses(3), "t")
    noted = tmp_path / "epoch"
    run = shlex.join([sys.executable, "-c", _NOTE_EPOCH_AND_RESTART, cluster.address, str(noted)])
    try:
        cluster.start()
        with Admin(cluster.address) as admin:
            admin.alter_member(1, "transfer")
            done = streambus("cluster", "restart", "2", "2", "--run", run, address=cluster.address)
            assert done.returncode == 0, done.stderr
            restarted = admin.describe_cluster().members[1]
        assert restarted.epoch > int(noted.read_text())
    finally:
        cluster.stop()
