"""The certificate of a removed or replaced broker could still do everything."""

from __future__ import annotations

import datetime as dt
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_client.errors import ClientError
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def role_of(admin: Admin, broker_id: int) -> str | None:
    members = admin.describe_cluster().members
    return next((each.role for each in members if each.node_id == broker_id), None)


@pytest.mark.parametrize("way", ["remove", "replace"])
def test_removed_brokers_certificate_is_revoked(tmp_path: Path, way: str) -> None:
    certificates = Certificates(tmp_path / "certificates", ago=dt.timedelta(minutes=1))
    stolen = certificates.broker_as_client(2)
    with (
        EmbeddedBroker(config_for(tmp_path / "1", security=certificates.broker(1))) as first,
        Admin(first.address, security=certificates.user("admin")) as admin,
        Admin(first.address, security=stolen, request_timeout_ms=2000) as thief,
    ):
        joining = {"node_id": 2, "join": first.address, "security": certificates.broker(2)}
        config = config_for(tmp_path / "2", **joining)
        with EmbeddedBroker(config):
            wait_until(lambda: len(admin.cluster().brokers) == 2)
            admin.alter_member(2, "promote")  # its removal then needs its own vote
            wait_until(lambda: role_of(admin, 2) == "voter")
            thief.alter_grants("eve", add=["monitor"])
            if way == "remove":
                admin.alter_member(2, "remove")
            else:
                admin.replace_broker(2, 1)
            wait_until(lambda: role_of(admin, 2) is None)
            with pytest.raises(ClientError, match="revoked"):
                thief.alter_grants("eve", add=["admin"])


def test_offline_broker_learns_of_its_removal(tmp_path: Path) -> None:
    """Its revoked certificate lets it ask nothing, so the refusal has to tell."""
    certificates = Certificates(tmp_path / "certificates", ago=dt.timedelta(minutes=1))
    folder = certificates.broker(2)
    with (
        EmbeddedBroker(config_for(tmp_path / "1", security=certificates.broker(1))) as first,
        Admin(first.address, security=certificates.user("admin")) as admin,
    ):
        joining = {"node_id": 2, "join": first.address, "security": folder}
        with EmbeddedBroker(config_for(tmp_path / "2", **joining)) as second:
            inside = second.broker
            assert inside is not None
            wait_until(lambda: inside.health().ready)
        admin.alter_member(2, "remove")
        command = (
            sys.executable, "-m", "streambus_client", "serve", "--node-id", "2", "--http", "off",
            "--data-dir", str(tmp_path / "2"), "--listen", "127.0.0.1:0", "--security", folder,
        )  # fmt: skip
        ended = subprocess.run(command, capture_output=True, timeout=30, check=False)
        assert b"was removed from this cluster" in ended.stdout + ended.stderr
