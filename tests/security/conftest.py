"""One secured broker with every port, for all attacks of a module."""

from __future__ import annotations

import base64
import io
import socket
from http.client import HTTPSConnection
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Security
from tests.broker.conftest import config_for
from tests.broker.console.conftest import ConsoleClient
from tests.broker.requests.test_authorization_bypass import Tried
from tests.broker.secured import Certificates

if TYPE_CHECKING:
    from collections.abc import Iterator


class Target(Tried):
    """The broker with the topics ``mine`` and ``secret``, its administrator, and bob."""

    def __init__(
        self, broker: EmbeddedBroker, certificates: Certificates, log: io.StringIO
    ) -> None:
        super().__init__(broker, certificates.user("admin"), certificates.user("bob"))
        self.certificates = certificates
        self.log = log
        self.anonymous = Security(self.root.authority)
        self.console = ConsoleClient(str(broker.http_address), self.root.context())

    def get(self, path: str, security: Security) -> HTTPSConnection:
        """Send a request over HTTP; the caller reads the response and closes the connection."""
        address = str(self.embedded.http_address)
        connection = HTTPSConnection(address, timeout=60, context=security.context())
        login = base64.b64encode(f"{security.user}:{security.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}"} if security.user else {}
        connection.request("GET", path, headers=headers)
        return connection


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    path, log = tmp_path_factory.mktemp("target"), io.StringIO()
    certificates = Certificates(path / "certificates")
    issuer = socket.socket()
    issuer.bind(("127.0.0.1", 0))  # it does not listen, so fetching the keys fails
    keys = f"https://127.0.0.1:{issuer.getsockname()[1]}/keys?key=planted-in-a-setting"
    config = config_for(
        path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0",
        http="127.0.0.1:0", log_level="debug", oauth_issuer="https://issuer.example",
        oauth_audience="streambus", oauth_keys=keys,
    )  # fmt: skip
    with issuer, EmbeddedBroker(config, log_stream=log) as broker:
        found = Target(broker, certificates, log)
        with found.admin:
            for name in ("mine", "secret"):
                found.admin.create_topic(name, partitions=1)
            yield found
