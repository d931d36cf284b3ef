"""Brokers of an earlier release and of this one serve together, forward and back, under load."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from streambus_broker.controller.commands import LEVEL_MAX
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_client import Admin
from tests.cluster.background_load import TOPIC, Loads
from tests.releases.archive import installed_from, prefix_of, shared_prefix
from tests.repository.conftest import ROOT
from tests.support.command_line import streambus
from tests.support.slices import full_only, sliced

if TYPE_CHECKING:
    from pathlib import Path

PARTITIONS = 3


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    """The command prefix that runs a broker from the wheels of this release."""
    return prefix_of(installed_from(ROOT, tmp_path_factory.mktemp("new")))


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("commit", "level"),
    [pytest.param("12d05ce1", 2, marks=full_only), ("9ab3e4c0", 8)],
    ids=["0.2.0", "0.9.0"],
)
def test_an_upgrade_and_its_way_back_fail_no_send(
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    new: tuple[str, ...],
    commit: str,
    level: int,
) -> None:
    earlier = shared_prefix(commit, tmp_path_factory)
    prefixes = {node: [*earlier] for node in (1, 2, 3)}
    cluster = ClusterProcesses(str(tmp_path), local_addresses(3), TOPIC, prefixes=prefixes)

    def status() -> tuple[int, list[str | None]]:
        """The level of the cluster, and the levels of each broker."""
        done = streambus("cluster", "upgrade", "-o", "json", address=cluster.address)
        assert done.returncode == 0, done.stderr
        told = json.loads(done.stdout)
        return told["level"], [each["levels"] for each in told["brokers"]]

    def replace_all(prefix: tuple[str, ...], loads: Loads) -> None:
        for node, server in cluster.servers.items():
            server.stop()
            prefixes[node][:] = prefix
            server.start()
            cluster.wait_in_sync()
            loads.wait_for_progress()
        done = streambus("cluster", "check", address=cluster.address)  # byte for byte
        assert done.returncode == 0, done.stdout + done.stderr

    try:
        cluster.start()
        assert status() == (level, [f"1 to {level}"] * 3)
        with Admin(cluster.address) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=3)
        with Loads(cluster.address, PARTITIONS, pause_s=sliced(ci=0.03, full=0.005)) as loads:
            replace_all(new, loads)
            assert status() == (level, [f"1 to {LEVEL_MAX}"] * 3)
            replace_all(earlier, loads)
            assert status() == (level, [f"1 to {level}"] * 3)
        loads.check()
    finally:
        cluster.stop()
