"""Sources that are slow, throttled, briefly unavailable or wrongly addressed."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_migrate.errors import RegistryError, SourceLostError
from streambus_migrate.schemas.registry import Registry
from streambus_migrate.source.access import SecurityConfig
from streambus_migrate.source.connection import KafkaConnection
from streambus_migrate.source.fetcher import fetch
from streambus_protocol import kafka
from streambus_protocol.kafka.messages.api_versions import ApiVersion, ApiVersionsResponse
from streambus_protocol.kafka.messages.fetch import FetchRequest, FetchResponse
from tests.migrate.cluster import MigrationRunner
from tests.support.line import Line
from tests.support.ports import free_ports


def talk(script, client):
    """Run a client against a broker that sends (response, delay, pause per byte) in turn."""
    requests, ended = [], asyncio.Event()
    versions = ApiVersionsResponse(api_keys=(ApiVersion(1, 12, 12),))

    async def serve(reader, writer):
        with closing(writer), suppress(ConnectionError):
            for response, delay_s, pause_s in ((versions, 0, 0), *script):
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
                _, version, number, _, _ = kafka.read_request_header(frame)
                requests.append(kafka.decode_request(frame))
                await asyncio.sleep(delay_s)
                for byte in kafka.encode_response(response, version, number):
                    writer.write(bytes([byte]))
                    await asyncio.sleep(pause_s)
            await reader.read()
        ended.set()

    async def main():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            address = server.sockets[0].getsockname()
            with closing(await KafkaConnection.connect(*address, SecurityConfig())) as connection:
                await client(connection)
            await ended.wait()

    asyncio.run(main())
    return requests[1:]


def test_a_throttled_fetch_is_repeated_with_a_smaller_size():
    script = [(FetchResponse(throttle_time_ms=ms), 0, 0) for ms in (5, 5, 0)]
    requests = talk(script, lambda connection: fetch(connection, FetchRequest(max_bytes=800)))
    assert [each.max_bytes for each in requests] == [800, 400, 200]


def test_throttle_time_does_not_count_as_silence():
    async def client(connection):
        await connection.request(FetchRequest())
        assert await connection.request(FetchRequest(), 0.001) == FetchResponse()

    talk([(FetchResponse(throttle_time_ms=600_000), 0, 0), (FetchResponse(), 0.05, 0)], client)


def test_a_request_times_out_on_silence_but_not_on_duration():
    async def client(connection):
        assert await connection.request(FetchRequest(), 6.0) == FetchResponse()
        with pytest.raises(SourceLostError, match="no response"):
            await connection.request(FetchRequest(), 0.01)

    talk([(FetchResponse(), 0, 0.32)], client)


def test_a_registry_read_is_retried_and_the_reason_is_passed_on():
    statuses, paths = [403, 503, None], []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            if status := statuses.pop():
                self.send_response(status)
                self.end_headers()
                self.wfile.write(b"blocked by\nthe proxy")

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        with (
            closing(Registry(f"http://127.0.0.1:{server.server_port}/a b")) as registry,
            pytest.raises(RegistryError, match="403 blocked by the proxy"),
        ):
            registry.get("subjects", "..")
        server.shutdown()
    assert paths == ["/a%20b/subjects/%2E%2E"] * 3


@pytest.mark.parametrize("login", ["me:tea/x", "me:1/tea", "me:tea#x", "me:1?tea"])
def test_an_unencoded_password_in_a_url_is_refused_and_not_shown(login):
    with pytest.raises(RegistryError, match="%2F") as raised:
        Registry(f"http://{login}@127.0.0.1:1")
    assert "tea" not in str(raised.value)


def test_plan_and_users_continue_after_unanswered_requests(tmp_path, target):
    unanswered = 35, 50  # DescribeLogDirs, DescribeUserScramCredentials
    front, back = free_ports(2)
    address = f"127.0.0.1:{front}"
    with (
        EmbeddedBroker(kafka_listen=f"127.0.0.1:{back}", kafka_advertise=address) as source,
        Line(rtt_ms=100) as line,
        Admin(source.address) as admin,
    ):
        line.proxy(source.kafka_address, front)
        line.drops = lambda data: int.from_bytes(data[4:6]) in unanswered
        admin.create_topic("t")
        move = MigrationRunner(tmp_path, address, target.address)
        said = move.make_plan()
        assert "1 topics with" in said
        assert "sizes are unknown" in said
        assert "cannot list users with passwords" in move.run("users", code=7)
