"""Brokers with certificates, and the various clients that call them."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING

from streambus_broker.security.authority import Authority, CertificateAndKey, write_files
from streambus_client import Security

if TYPE_CHECKING:
    from pathlib import Path


class Certificates:
    """A CA, and directories with the certificates that it has signed."""

    def __init__(self, path: Path, ago: dt.timedelta = dt.timedelta(0)) -> None:
        self.path = path
        self.ago = ago  # how long ago certificates were made
        self.authority = Authority.create(lambda: dt.datetime.now(dt.UTC) - self.ago)

    def broker(self, node_id: int) -> str:
        """Write a broker's certificate files and return their directory."""
        pair = self.authority.issue("broker", str(node_id), ("127.0.0.1", "localhost"))
        return str(self.write(f"broker-{node_id}", "broker", pair))

    def user(self, name: str) -> Security:
        return self.security(f"user-{name}", self.authority.issue("user", name))

    def broker_as_client(self, node_id: int) -> Security:
        """Use a broker's key as a client's credentials."""
        return self.security(f"stolen-{node_id}", self.authority.issue("broker", str(node_id)))

    def security(self, folder: str, pair: CertificateAndKey) -> Security:
        written = self.write(folder, "client", pair)
        return Security(written / "ca.crt", written / "client.crt", written / "client.key")

    def write(self, folder: str, stem: str, pair: CertificateAndKey) -> Path:
        files = {f"{stem}.crt": pair.certificate, f"{stem}.key": pair.key}
        files["ca.crt"] = self.authority.trusted
        write_files(self.path / folder, files)
        return self.path / folder
