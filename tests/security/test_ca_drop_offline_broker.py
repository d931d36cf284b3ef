"""``rotate --drop`` asked only the live brokers, so a stopped broker could never rejoin."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import typer

from streambus_broker.commands.certificates import rotate
from streambus_broker.security.authority import write_files
from streambus_client import Admin
from tests.broker.secured import Certificates
from tests.broker.security.test_certificates import check
from tests.cluster.conftest import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_the_old_ca_stays_while_a_broker_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    certificates, cluster = Certificates(tmp_path / "first"), Cluster(tmp_path, free_ports(3))
    security = certificates.user("admin")
    monkeypatch.setenv("STREAMBUS_PROFILE", str(certificates.path / "user-admin"))
    folders = {node: certificates.broker(node) for node in (1, 2, 3)}
    folder = (certificates.path / "broker-1").rename(certificates.path / "security")
    folders[1] = str(folder)
    write_files(folder, certificates.authority.files())
    try:
        for node, each in folders.items():
            cluster.start(node, cluster.config(node, security=each, broker_timeout_ms=1500))
        cluster.wait_ready()
        cluster.stop(3)
        for node in (1, 2):
            state = cluster.broker(node).node.state
            wait_until(lambda: state.brokers[3].fenced, "broker 3 is fenced")  # noqa: B023 - at once
        rotate(certificates.path)
        first = cluster.broker(1)
        credentials = first.node.server.credentials
        assert credentials is not None
        former = credentials.data
        first.node.loop.call_soon_threadsafe(credentials.check, 0, first.logger("broker"))
        wait_until(lambda: credentials.data is not former)
        trusted = (folder / "ca.crt").read_bytes()

        def has_renewed() -> bool:
            check(cluster.brokers[2])
            return (certificates.path / "broker-2" / "ca.crt").read_bytes() == trusted

        wait_until(has_renewed)
        with Admin(cluster.bootstrap, security=security) as admin:
            wait_until(lambda: len(admin.cluster().brokers) == 2)

        with pytest.raises(typer.Exit):
            rotate(certificates.path, drop=True, brokers=cluster.bootstrap)
        assert "nothing was changed: broker 3 does not respond" in capsys.readouterr().err
        assert (folder / "ca.crt").read_bytes() == trusted
    finally:
        cluster.stop_all()
