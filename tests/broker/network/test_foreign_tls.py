"""Each TLS port is checked with openssl and sslscan."""

from __future__ import annotations

import re
import shutil
import subprocess
from functools import partial
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Every port of a broker, and the file of its authority."""
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    folder = certificates.broker(1)
    config = config_for(
        tmp_path_factory.mktemp("data"),
        security=folder,
        kafka_listen="127.0.0.1:0",
        http="127.0.0.1:0",
    )
    with EmbeddedBroker(config) as broker:
        found = {
            "data": broker.address,
            "kafka": broker.kafka_address or "",
            "http": broker.http_address or "",
        }
        for address in found.values():
            wait_until(partial(shakes_hands, address, folder))
        yield found | {"folder": folder}


def shakes_hands(address: str, folder: str, *options: str) -> bool:
    done = subprocess.run(
        ["openssl", "s_client", "-connect", address, "-CAfile", f"{folder}/ca.crt",
         "-verify_return_error", "-verify_ip", "127.0.0.1", *options],
        input=b"", capture_output=True, timeout=60, check=False,
    )  # fmt: skip
    return b"Verification: OK" in done.stdout and b"Cipher is TLS_" in done.stdout


@pytest.mark.parametrize("port", ["data", "kafka", "http"])
def test_openssl_connects_only_with_tls_1_3(ports: dict[str, str], port: str) -> None:
    address, folder = ports[port], ports["folder"]
    assert shakes_hands(address, folder, "-tls1_3")
    assert shakes_hands(address, folder, "-groups", "X25519:P-256"), "as most clients begin"
    for options in (
        ("-tls1_2",),
        ("-groups", "ffdhe8192"),  # 100 times the handshake cost, before authentication
        ("-groups", "ffdhe2048"),
    ):
        assert not shakes_hands(address, folder, *options), options


@pytest.mark.skipif(not shutil.which("sslscan"), reason="sslscan is not installed")
@pytest.mark.parametrize("port", ["data", "kafka", "http"])
def test_sslscan_finds_nothing_old(ports: dict[str, str], port: str, tmp_path: Path) -> None:
    said = subprocess.run(
        ["sslscan", "--no-colour", ports[port]],
        cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True,
    ).stdout  # fmt: skip
    assert re.findall(r"^(\S+)\s+enabled$", said, re.MULTILINE) == ["TLSv1.3"]
    assert set(re.findall(r"^(?:Preferred|Accepted) (\S+)", said, re.MULTILINE)) == {"TLSv1.3"}
    assert "renegotiation not supported" in said
    assert len(re.findall(r"bits  (secp|x\d|ffdhe)", said)) == 1, "one group for keys"
