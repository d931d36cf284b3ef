"""The first broker and one that joins it are started at once, as by one script."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

WAIT_S_MAX = 60.0


def test_joining_broker_waits_for_the_first_one(tmp_path: Path) -> None:
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = ("--http", "off")
    initial_voter = ServerProcess(str(tmp_path / "1"), first, flags)
    joining = ServerProcess(
        str(tmp_path / "2"), second, ("--node-id", "2", "--join", first, *flags)
    )
    log = tmp_path / "2" / "broker.log"
    try:
        joining.launch()
        waiting = f"waiting for the cluster at {first}"
        wait_until(lambda: log.exists() and waiting in log.read_text(), "it waits", WAIT_S_MAX)
        initial_voter.start()
        joining.wait_listening()
        with Admin(first) as admin:
            wait_until(lambda: len(admin.cluster().brokers) == 2, "it has joined", WAIT_S_MAX)
    finally:
        joining.stop()
        initial_voter.stop()
