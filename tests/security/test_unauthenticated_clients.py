"""Callers who have not logged in, or whose access has ended."""

from __future__ import annotations

import json
import ssl
import struct
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPException
from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network.peers import PeerError, connect
from streambus_broker.security.authority import write_files
from streambus_broker.security.credentials import Credentials
from streambus_client import Admin, AsyncAdmin, Producer, Security
from streambus_client.errors import NotAllowedError
from streambus_protocol import ApiKey, ErrorCode, HandshakeRequest, MetadataRequest
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.security.conftest import Target


def test_incomplete_login_counts_against_the_budget(target: Target) -> None:
    assert target.embedded.broker is not None
    server = target.embedded.broker.node.server
    with RawClient(target.address, tls=target.anonymous.context()) as client:
        head = struct.pack(">IHBBI", 60_000, ApiKey.AUTHENTICATE, 0, 0, 2)
        client.socket.sendall(head + bytes(50_000))
        wait_until(lambda: server.held_bytes >= 50_000)
    wait_until(lambda: server.held_bytes == 0)


def test_second_handshake_is_not_a_login(target: Target) -> None:
    with RawClient(target.address, tls=target.anonymous.context()) as client:
        assert not client.call(HandshakeRequest("again", "0", None)).error
        assert client.call(MetadataRequest(None)).error == ErrorCode.NOT_AUTHENTICATED


def test_a_broker_checks_its_peers_certificate_before_it_speaks(target: Target) -> None:
    host, _, port = target.address.rpartition(":")
    own = Credentials(target.certificates.broker(2), 2)
    reach = partial(connect, host, int(port), cluster_id=None, timeout_s=60, credentials=own)
    with pytest.raises(PeerError, match="its certificate belongs to broker 1, not to broker 3"):
        anyio.run(partial(reach, expect=3))


def test_corrupt_tls_hellos_stop_no_port(target: Target) -> None:
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        target.anonymous.context().wrap_bio(
            ssl.MemoryBIO(), sent, False, "localhost"
        ).do_handshake()
    hello = sent.read()
    ports = (target.address, target.kafka_address, str(target.embedded.http_address))
    for at in range(min(len(hello), 180)):
        damaged = hello[:at] + bytes([hello[at] ^ 0xFF]) + hello[at + 1 :]
        with RawClient(ports[at % 3], handshake=False) as client:
            client.socket.settimeout(0.05)
            client.socket.sendall(damaged)
            with suppress(OSError):  # a greeting with a longer length is never answered
                client.socket.recv(1)
    with Admin(target.address, security=target.root) as admin:
        assert admin.list_topics()
    assert target.console.get("").status == 200
    wait_until(lambda: "issuer_keys" in target.log.getvalue(), "the fixture's issuer is down")
    events = map(json.loads, target.log.getvalue().splitlines())
    assert [each["operation"] for each in events if each["level"] == "error"] == ["issuer_keys"]


@pytest.mark.parametrize("name", ["password", "certificate"])
def test_a_page_that_follows_a_topic_ends_with_its_callers_access(
    target: Target, name: str
) -> None:
    target.admin.add_user(name, "old")
    target.admin.alter_grants(name, add=["read secret"])
    by_password = Security(target.root.authority, user=name, password="old")
    caller = by_password if name == "password" else target.certificates.user(name)
    with ExitStack() as held:
        producer = held.enter_context(Producer(target.address, security=target.root))
        page = held.enter_context(closing(target.get("/console/live?name=secret", caller)))
        stream = held.enter_context(page.getresponse())
        assert any(line.startswith(b"id:") for line in stream)  # it has looked once
        if name == "password":
            target.admin.change_password(name, "new")
        else:
            target.admin.revoke_certificates(name)
        producer.send("secret", b"too late")
        with suppress(HTTPException, ConnectionError):
            for line in stream:
                assert not line.strip(), "the stream goes on"


def test_dropping_a_ca_closes_its_connections(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    forged = certificates.user("admin")
    certificates.authority = certificates.authority.create_successor()
    config = config_for(tmp_path / "data", security=certificates.broker(1))
    with EmbeddedBroker(config) as broker, RawClient(broker.address, tls=forged.context()) as thief:
        running = broker.broker
        assert running is not None
        credentials = running.node.server.credentials
        assert credentials is not None
        assert thief.call(MetadataRequest(())).cluster_id
        certificates.authority = certificates.authority.without_predecessors()
        certificates.broker(1)
        running.node.loop.call_soon_threadsafe(credentials.check, 0, running.logger("broker"))
        assert thief.is_closed()


@pytest.mark.parametrize("shell", ["blocking", "async"])
def test_running_client_reloads_renewed_files(target: Target, shell: str) -> None:
    certificates = target.certificates
    security = certificates.user(shell)
    target.admin.revoke_certificates(shell)
    target.admin.alter_grants(f"{shell}-new", add=["read mine"])
    pair, folder = certificates.authority.issue("user", f"{shell}-new"), f"user-{shell}"

    async def renew() -> None:
        with Admin(target.address, security=security) as blocking:
            async with AsyncAdmin(target.address, security=security) as awaited:

                async def topics() -> list[str]:
                    found = (
                        await awaited.list_topics()
                        if shell == "async"
                        else await anyio.to_thread.run_sync(blocking.list_topics)
                    )
                    return [each.name for each in found]

                write_files(certificates.path / folder, {"client.key": pair.key})  # half of it
                with pytest.raises(NotAllowedError, match="was revoked"):
                    await topics()
                certificates.write(folder, "client", pair)
                assert await topics() == ["mine"]

    anyio.run(renew)
