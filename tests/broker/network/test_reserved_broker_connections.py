"""Clients exhausted a broker's limits, and the limits then kept the other brokers out."""

from __future__ import annotations

import asyncio
import struct
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.network.admission import PEER_CONNECTIONS
from streambus_broker.network.peers import BROKER_NAME
from streambus_protocol import ApiKey, HandshakeRequest, encode_frame, encode_message
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.broker.secured import Certificates
from tests.cluster.calm import ScriptedCluster
from tests.cluster.hosts import PORT, Host, Hosts

if TYPE_CHECKING:
    from pathlib import Path
    from random import Random

    from streambus_broker.config import BrokerConfig

MIB = 1 << 20
CONNECTIONS_MAX = 20


class LowLimitHosts(Hosts):
    """Brokers with low limits."""

    def _config(self, host: Host, random: Random) -> BrokerConfig:
        config = super()._config(host, random)
        return replace(config, queued_bytes_max=MIB, connections_max=CONNECTIONS_MAX)


def tight_cluster() -> ScriptedCluster:
    cluster = ScriptedCluster(1)
    cluster.hosts = LowLimitHosts(cluster.simulation, cluster.shape)
    return cluster


async def greeted(host: Host) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection(host.name, PORT)
    hello = encode_message(HandshakeRequest("raw", "0", None), 0)
    writer.write(encode_frame(ApiKey.HANDSHAKE, 0, 0, 1, hello))
    try:
        await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
    except BaseException:
        writer.close()
        raise
    return reader, writer


def head(size_bytes: int) -> bytes:
    """The beginning of a frame with a body of this size."""
    return struct.pack(">IHBBI", size_bytes + 8, ApiKey.PRODUCE, 0, 0, 2)


def test_requests_that_exceed_the_budget_together_are_all_served() -> None:
    """Every connection was paused in the middle of its frame, until the frames timed out."""
    cluster = tight_cluster()

    async def send() -> None:
        reader, writer = await greeted(cluster.hosts.all[0])
        writer.write(head(MIB // 2))
        for _ in range(8):
            writer.write(bytes(MIB // 16))
            await asyncio.sleep(0.01)  # virtual time
        assert await reader.readexactly(4)
        writer.close()

    async def script() -> None:
        await cluster.ready()
        async with asyncio.timeout(5):
            await asyncio.gather(*(send() for _ in range(8)))

    cluster.run(script)


def test_unfinished_requests_of_clients_pause_no_broker() -> None:
    """The simulated network splits some frames, as a real one does."""
    cluster = tight_cluster()

    async def script() -> None:
        await cluster.ready()
        controller = cluster.controller()
        assert controller.node is not None
        state, server = controller.node.state, controller.node.server
        await cluster.until(lambda: len(state.live_brokers) == 3, "all registrations")
        _, writer = await greeted(controller)
        writer.write(head(4 * MIB) + bytes(2 * MIB))
        before = state.registrations
        await asyncio.sleep(10)  # virtual time
        assert server.held_bytes > MIB
        assert state.registrations == before
        writer.close()

    cluster.run(script)


def test_a_broker_returns_to_a_cluster_that_is_full_of_clients() -> None:
    cluster = tight_cluster()
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        controller = cluster.controller()
        assert controller.node is not None
        state, admission = controller.node.state, controller.node.server.admission
        away = next(each for each in hosts.all if each is not controller)
        hosts.kill(away, power_loss=False)
        await cluster.until(lambda: away.node_id not in state.live_brokers, "the fence")
        clients = [await greeted(controller) for _ in range(CONNECTIONS_MAX - admission.open_count)]
        hosts.start(away)
        await cluster.until(lambda: away.node_id in state.live_brokers, "the return")
        for _, writer in clients:
            writer.close()

    cluster.run(script)


@pytest.mark.parametrize("limit", ["connections_max", "connections_per_address_max"])
def test_clients_on_a_brokers_own_machine_do_not_keep_it_out(limit: str) -> None:
    cluster = tight_cluster()
    hosts = cluster.hosts

    async def crowd(target: Host, clients: list[asyncio.StreamWriter]) -> None:
        """Take every connection that can be had, and keep trying."""
        while True:
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                clients.append((await greeted(target))[1])
            await asyncio.sleep(0.01)  # virtual time

    async def script() -> None:
        await cluster.ready()
        controller, clients = cluster.controller(), list[asyncio.StreamWriter]()
        assert controller.node is not None
        state, server = controller.node.state, controller.node.server
        if limit == "connections_per_address_max":
            server.admission.per_address_max = 5
        away = next(each for each in hosts.all if each is not controller)
        await cluster.until(lambda: away.node_id in server.admission.peers, "its address")
        hosts.kill(away, power_loss=False)
        await cluster.until(lambda: away.node_id not in state.live_brokers, "the fence")
        crowding = cluster.simulation.process("crowd", away.name).start(crowd, controller, clients)
        await cluster.until(lambda: limit in server.refused, "a refusal")
        hosts.start(away)
        await cluster.until(lambda: away.node_id in state.live_brokers, "the return")
        assert len(clients) <= min(server.admission.per_address_max, CONNECTIONS_MAX)
        crowding.cancel()
        for writer in clients:
            writer.close()

    cluster.run(script)


def test_reserved_slot_requires_a_broker_certificate(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    user, broker = certificates.user("u").context(), certificates.broker_as_client(2).context()
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), connections_per_address_max=1
    )
    hello = HandshakeRequest(BROKER_NAME, "0", None)
    with EmbeddedBroker(config) as running, RawClient(running.address, tls=user):
        assert running.broker is not None
        server = running.broker.node.server
        server.admission.peers[2] = "127.0.0.1"
        for _ in range(PEER_CONNECTIONS + 1):  # each gives its place back
            pretender = RawClient(running.address, tls=user, handshake=False)
            with pretender, pytest.raises(ConnectionError):
                pretender.call(hello)
        with RawClient(running.address, tls=broker, handshake=False) as peer:
            assert not peer.call(hello).error
        assert server.refused == {"connections_per_address_max": PEER_CONNECTIONS + 1}
