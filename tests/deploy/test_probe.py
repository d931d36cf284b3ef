"""The image's health check."""

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.commands.probe import probe
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.ports import free_ports
from tests.support.waiting import wait_until


@pytest.mark.parametrize("has_tls", [False, True])
def test_the_probe_passes_only_while_the_broker_runs(has_tls, tmp_path):
    data, http, unused = (f"127.0.0.1:{port}" for port in free_ports(3))
    security = Certificates(tmp_path).broker(1) if has_tls else ""
    cases = [
        (unused, {"STREAMBUS_HTTP": "off", "STREAMBUS_LISTEN": data}),
        (http, {}),
        (unused, {"STREAMBUS_HTTP": http.replace("127.0.0.1", "0.0.0.0")}),
    ]
    with EmbeddedBroker(config_for(tmp_path / "data", listen=data, http=http, security=security)):
        wait_until(lambda: all(probe(*case) is None for case in cases))
    assert all("refused" in probe(*case) for case in cases)


def test_the_probe_fails_without_a_quorum(tmp_path):
    *data, http = (f"127.0.0.1:{port}" for port in free_ports(4))
    voters = ",".join(f"{number}@{address}" for number, address in enumerate(data, 1))
    with EmbeddedBroker(config_for(tmp_path, listen=data[0], http=http, voters=voters)):
        wait_until(lambda: "status 503" in probe(http, {}))
