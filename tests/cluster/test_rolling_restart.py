"""The guide to upgrades is followed under load: no send fails, nothing is lost."""

from __future__ import annotations

import re
import shlex
import sys
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, TopicPartition
from tests.cluster.background_load import TOPIC, Loads
from tests.repository.conftest import ROOT
from tests.support.command_line import streambus
from tests.support.slices import sliced
from tests.support.waiting import wait_until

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
            with Loads(cluster.address, PARTITIONS, pause_s=sliced(ci=0.03, full=0.005)) as loads:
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


@pytest.mark.timeout(300)
def test_a_host_is_restarted_maintained_and_removed_as_one(tmp_path, request, capfd):
    *addresses, fourth, fifth = local_addresses(5)
    cluster = ClusterProcesses(str(tmp_path), addresses, TOPIC)
    request.addfinalizer(cluster.stop)
    cluster.start()
    for node, address in (("4", fourth), ("5", fifth)):
        flags = ("--node-id", node, "--host-id", "big", "--join", addresses[0])
        server = ServerProcess(str(tmp_path / node), address, flags)
        request.addfinalizer(server.kill)
        server.start()

    def run(*arguments, code=0):
        done = streambus("cluster", *arguments, address=cluster.address)
        assert done.returncode == code, done.stderr
        return done.stderr.decode()

    def on_host():
        return [each for each in admin.describe_cluster().members if each.host_id]

    with Admin(cluster.address) as admin:
        wait_until(lambda: len(on_host()) == 2)
        admin.create_topic(TOPIC, partitions=5)
        before = max(each.epoch for each in on_host())
        again = f"{sys.executable} -m streambus_client -b {cluster.address} cluster restart"
        said = run("restart", "4", "5", "--run", again + " --host {host_id}")
        said += capfd.readouterr().err
        assert said.count("restarting host big (1 of 1)") == 2  # the inner command ran once
        assert all(each.epoch > before for each in on_host())

        admin.reassign({TopicPartition(TOPIC, 0): (4, 5, 1)})
        wait_until(lambda: set(admin.describe_topic(TOPIC).partitions[0].replicas) == {4, 5, 1})
        wait_until(lambda: not admin.describe_cluster().troubles)
        assert "would stop writes" in run("restart", "--run", "false", code=8)
        run("maintenance", "--host", "big")
        assert [each.leaders for each in on_host()] == [0, 0]
        run("remove-host", "big", "--yes")
        assert not on_host()
