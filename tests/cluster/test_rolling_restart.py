"""The guide to upgrades is followed under load: no send fails, nothing is lost."""

from __future__ import annotations

import re
import shlex
import sys
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin
from tests.cluster.background_load import TOPIC, Loads
from tests.repository.conftest import ROOT
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from pathlib import Path

PARTITIONS = 3
GUIDE = (ROOT / "docs/operations/upgrading.md").read_text(encoding="utf-8")
COMMANDS = dict.fromkeys(re.findall(r"^streambus .*$", GUIDE, re.MULTILINE))  # each one once
assert "streambus cluster restart" in COMMANDS


@pytest.mark.timeout(300)  # it starts six processes, and a busy machine takes its time
def test_the_commands_of_an_upgrade_fail_no_send(tmp_path: Path) -> None:
    cluster = ClusterProcesses(str(tmp_path), local_addresses(3), TOPIC)
    try:
        cluster.start()
        with Admin(cluster.address) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=3)
            before = {each.node_id: each.epoch for each in admin.describe_cluster().members}
            with Loads(cluster.address, PARTITIONS) as loads:
                for line in COMMANDS:
                    done = streambus(*shlex.split(line)[1:], address=cluster.address)
                    assert done.returncode == 0, done.stderr
                    loads.wait_for_progress()
                again = f"{sys.executable} -m streambus_client -b {cluster.address} cluster restart"
                done = streambus(
                    "cluster", "restart", "2", "--run", again + " {node}", address=cluster.address
                )
                assert done.returncode == 0, done.stderr
            after = {each.node_id: each.epoch for each in admin.describe_cluster().members}
        assert all(after[node] > epoch for node, epoch in before.items())
        loads.check()
        cluster.check()  # the same processes: their supervisor has not noticed
    finally:
        cluster.stop()


@pytest.mark.parametrize(
    ("options", "code", "problem"),
    [
        (("--run", "false {node}"), 1, "false 1 exited with code 1; nothing more is restarted"),
        (("--run", "ssh {hots}"), 2, "'hots'; {node}, {host} and {port} stand for the broker"),
        (("--run", "no-such-program"), 2, "No such file or directory"),
        (("7",), 2, "there is no broker 7 in this cluster"),
        ((), 1, "this broker is embedded in another program; only that program can restart it"),
    ],
)
def test_impossible_restart_fails_with_the_reason(
    options: tuple[str, ...], code: int, problem: str
) -> None:
    with EmbeddedBroker() as running:
        done = streambus("cluster", "restart", *options, address=running.address)
    assert (done.returncode, problem in done.stderr.decode()) == (code, True), done.stderr
