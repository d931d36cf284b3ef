from __future__ import annotations

import asyncio
import contextlib
import io
import json
import socket
import urllib.error
import urllib.request
from http.client import HTTPConnection
from typing import TYPE_CHECKING

import pytest
from prometheus_client.parser import text_string_to_metric_families

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.metrics.broker import Metrics
from streambus_client import Admin
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def serving(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    config = config_for(tmp_path, http="127.0.0.1:0")
    with EmbeddedBroker(config) as broker, RawClient(broker.address) as client:
        client.create_topic("orders", 2)
        for _ in range(3):
            client.produce("orders", b"v", b"w")
        client.produce("absent", b"v")
        client.fetch("orders", 0)
        yield broker


def get(broker: EmbeddedBroker, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{broker.http_address}{path}", timeout=30) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def metrics(broker: EmbeddedBroker, path: str) -> dict[str, float]:
    status, text = get(broker, path)
    assert status == 200
    return {
        sample.name + json.dumps(sample.labels, sort_keys=True): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_health_is_reported_in_three_ways(serving: EmbeddedBroker) -> None:
    assert get(serving, "/health/live")[0] == 200
    assert get(serving, "/health/ready")[0] == 200
    status, text = get(serving, "/health")
    assert status == 200
    health = json.loads(text)
    assert health["ready"] is True
    assert {part["name"] for part in health["components"]} >= {"network", "storage", "event_loop"}
    assert get(serving, "/nothing")[0] == 404


def test_a_broker_that_cannot_write_is_not_ready(serving: EmbeddedBroker) -> None:
    running = serving.broker
    assert running is not None
    running.node.closing = True
    assert get(serving, "/health/live")[0] == 200
    status, text = get(serving, "/health")
    assert (get(serving, "/health/ready")[0], status) == (503, 503)
    assert "shutting down" in text


def test_metrics_have_the_prefix_base_units_and_the_right_values(serving: EmbeddedBroker) -> None:
    found = metrics(serving, "/metrics")
    assert all(name.startswith(("streambus_", "process_")) for name in found)
    assert found['streambus_requests_total{"api": "produce"}'] == 4
    assert found["streambus_produced_records_total{}"] == 6
    assert found['streambus_rejected_batches_total{"error": "unknown_topic"}'] == 1
    assert found['streambus_request_handling_seconds_count{"api": "produce"}'] == 4
    assert found["streambus_connections{}"] == 1
    assert found["streambus_partitions{}"] == 2
    assert found["streambus_ready{}"] == 1
    assert found["process_resident_memory_bytes{}"] > 1e7
    assert found['streambus_storage_user_bytes_total{"tree": "data"}'] > 0
    assert not any("orders" in name for name in found), "the small page has no topics"


def test_details_and_kafka_names_are_pages_of_their_own(serving: EmbeddedBroker) -> None:
    detail = metrics(serving, "/metrics/detail")
    key = '{"partition": "0", "topic": "orders"}'
    assert detail["streambus_partition_high_watermark" + key] == 6
    kafka = metrics(serving, "/metrics/kafka")
    assert kafka["kafka_brokers{}"] == 1
    assert kafka['kafka_topic_partitions{"topic": "orders"}'] == 2
    assert kafka["kafka_topic_partition_current_offset" + key] == 6
    assert kafka["kafka_topic_partition_under_replicated_partition" + key] == 0


def test_invalid_http_is_logged_as_json(tmp_path: Path) -> None:
    log = io.StringIO()
    config = config_for(tmp_path, http="127.0.0.1:0")
    with EmbeddedBroker(config, log_stream=log) as broker:
        assert get(broker, "/health/live")[0] == 200
        assert broker.http_address is not None
        host, _, port = broker.http_address.rpartition(":")
        with socket.create_connection((host, int(port))) as peer:
            peer.sendall(b"\x00\x01\x02 nonsense\r\n\r\n")
            assert peer.recv(100).startswith(b"HTTP/1.1 400")
        for path in (b"/subjects/a", b"/console/change"):  # a disconnect in mid-request is no error
            with socket.create_connection((host, int(port))) as peer:
                head = b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n"
                peer.sendall(head % path + b"Expect: 100-continue\r\n\r\n")
                assert peer.recv(100).startswith(b"HTTP/1.1 100")
    lines = [json.loads(line) for line in log.getvalue().splitlines()]
    assert [line["level"] for line in lines if line["component"] == "http"] == ["warning"]
    assert all(line["timestamp"].endswith("Z") and "timestamp_ms" not in line for line in lines)


def asked(broker: EmbeddedBroker, method: str, path: str, **headers: str) -> int:
    """The status that a browser gets for a page of another site."""
    connection = HTTPConnection(str(broker.http_address), timeout=30)
    with contextlib.closing(connection):
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, b'{"schema": "\\"int\\""}', sent)
        return connection.getresponse().status


@pytest.mark.parametrize("path", ["/console/topic?name=orders", "/subjects", "/metrics/detail"])
def test_dns_rebinding_reads_nothing(serving: EmbeddedBroker, path: str) -> None:
    for host in ("site.example:9192", "site.example", "127.0.0.1.site.example", "[", "a b"):
        assert asked(serving, "GET", path, Host=host) == 421, host
        assert asked(serving, "GET", "/health/live", Host=host) == 200
    for host in ("localhost:9192", "127.0.0.1", "[::1]:9192", "console.localhost"):
        assert asked(serving, "GET", path, Host=host) == 200, host


def test_pages_of_other_sites_change_no_schemas(serving: EmbeddedBroker) -> None:
    place = "/subjects/forged/versions"
    for headers in (
        {"Origin": "https://site.example", "Sec_Fetch_Site": "cross-site"},
        {"Origin": "http://127.0.0.1:8000", "Sec_Fetch_Site": "same-site"},
        {"Origin": "http://site.example"},
        {"Origin": "null"},
    ):
        assert asked(serving, "POST", place, Content_Type="text/plain", **headers) == 403
        assert asked(serving, "DELETE", "/subjects/forged", **headers) == 403
    assert get(serving, "/subjects") == (200, "[]")
    assert asked(serving, "POST", "/subjects/own/versions") != 403


def test_a_broker_serves_its_clients_while_metrics_are_written(serving: EmbeddedBroker) -> None:
    async def turns() -> int:
        """How often others had a turn until a page was there."""
        assert serving.broker is not None
        page, count = asyncio.create_task(Metrics(serving.broker).render("detail")), 0
        while not page.done():
            count += 1
            await asyncio.sleep(0)
        assert page.result().count(b"streambus_partition_high_watermark{partition") >= 2_000
        assert page.result().count(b"# TYPE streambus_partition_high_watermark") == 1
        return count

    with Admin(serving.address) as admin:
        admin.create_topic("wide", partitions=2_000)
        assert asyncio.run(turns()) > 3
        admin.delete_topic("wide")
