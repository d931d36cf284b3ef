"""A full HTTP port, with and without TLS: each request gets a status, and monitoring works."""

import json
import socket
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPResponse

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.http import port, protocol
from streambus_client import Admin
from tests.broker.http.api.conftest import API, BINARY, ORIGIN, Client, serving
from tests.broker.secured import Certificates
from tests.support.waiting import wait_until

LIMIT = 16
RECORDS = "/v1/topics/t/records"
REFUSALS = 'streambus_http_refusals_total{status="503"}'
EVICTIONS = 'streambus_connections_closed_total{reason="http_overload"}'
HEAD = (
    b"POST /v1/topics/t/records HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n"
    b"Content-Type: application/octet-stream\r\n"
)


@pytest.fixture(params=["http", "https"])
def api(request, tmp_path):
    settings = {"http_connections_max": LIMIT, "http_api_streams_max": 1}
    security = None
    if request.param == "https":
        certificates = Certificates(tmp_path / "certificates")
        settings["security"], security = certificates.broker(1), certificates.user("admin")
    with EmbeddedBroker(**API, **settings, http_api_origins=ORIGIN) as broker:
        with Admin(broker.address, security=security) as admin:
            admin.create_topic("t")
        yield Client(broker.http_address, security and security.context())


@pytest.fixture
def no_eviction(monkeypatch):
    """On a loaded machine, the test's own clients could count as stalled."""
    monkeypatch.setattr(protocol, "STALL_S", 600)
    monkeypatch.setattr(port, "_HANDSHAKE_STALL_S", 600)


def connect(api, stack, sent):
    connection = stack.enter_context(api.connect())
    connection.connect()
    connection.sock.sendall(sent)
    return connection.sock


def outcome(response):
    return response.status, response.headers.get_all("Retry-After")


def receive(client):
    with HTTPResponse(client) as response:
        response.begin()
        return outcome(response)


def status(api, path):
    with api.open("GET", path) as response:
        return response.status


@contextmanager
def all_slots_taken(api):
    with ExitStack() as stack:
        head = HEAD + b"Expect: 100-continue\r\n\r\n"
        clients = []
        for _ in range(LIMIT // 2):  # one at a time, so that the first has waited longest
            clients.append(connect(api, stack, head))
            assert clients[-1].recv(100).startswith(b"HTTP/1.1 100")
        yield clients


@pytest.mark.usefixtures("no_eviction")
def test_every_path_is_refused_and_counted_but_monitoring_works(api):
    with api.follow("t") as stream, all_slots_taken(api) as uploads:
        for path, key in {
            RECORDS: "error",
            "/subjects": "error_code",
            "/console/": "error",
        }.items():
            with api.open("GET", path) as response:
                assert outcome(response) == (503, ["1"])
                assert key in json.load(response)
        for mode in ("close", "keep-alive"):  # the body is larger than the socket buffers
            headers = BINARY | {"Connection": mode, "Origin": ORIGIN}
            with api.open("POST", RECORDS, bytes(12_000_000), headers) as response:
                assert outcome(response) == (503, ["1"])
                assert response.headers["Access-Control-Allow-Origin"] == ORIGIN
        with api.follow("t", "position") as events:
            assert (events.problem()["retriable"], events.last_id) == (True, "position")
        for path in ("/health", "/health/live", "/health/ready", "/metrics/kafka"):
            assert status(api, path) == 200
        assert api.metric(REFUSALS) == 6
        for each in uploads:
            each.sendall(b"x")
            assert receive(each) == (200, None)
        assert stream.records(len(uploads)) == api.read("t")


@pytest.mark.usefixtures("no_eviction")
def test_each_request_of_a_burst_is_written_or_refused(api):
    def post(_):
        with api.connect() as connection:
            statuses = Counter()
            for _ in range(2):
                connection.request("POST", RECORDS, b"x", BINARY)
                response = connection.getresponse()
                response.read()
                assert outcome(response) in ((200, None), (503, ["1"]))
                statuses[response.status] += 1
            return statuses

    with ThreadPoolExecutor(120) as pool:
        statuses = sum(pool.map(post, range(120)), Counter())
    assert (len(api.read("t")), api.metric(REFUSALS)) == (statuses[200], statuses[503])


@pytest.mark.parametrize("sent", [b"", HEAD], ids=["silent", "half a head"])
def test_stalled_connections_get_a_status_and_make_room(api, sent):
    with ExitStack() as stack:
        # The kernel reports silence in clock ticks, so clients that connect together are evicted in
        # any order. Two more ports' worth evict the first clients and all that tie with them.
        clients = [connect(api, stack, sent) for _ in range(3 * LIMIT + 4)]
        assert [receive(each) for each in clients[:LIMIT]] == [(503, ["1"])] * LIMIT
        assert status(api, "/health/live") == 200
        assert min(api.metric(EVICTIONS), api.metric(REFUSALS)) >= LIMIT


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the time in the backlog")
def test_the_stalls_of_clients_in_the_backlog_do_not_add_up(api):
    with ExitStack() as stack, api.connect() as probe:
        for _ in range(LIMIT * 25):  # 25 stalls in a row would exceed the probe's timeout
            stack.enter_context(socket.create_connection((probe.host, probe.port)))
        probe.timeout = 20
        probe.request("GET", "/health/live")
        with probe.getresponse() as response:
            assert response.status == 200


def test_stalled_uploads_get_a_status_and_make_room(api):
    with all_slots_taken(api) as uploads:
        wait_until(lambda: status(api, RECORDS) == 200, pause_s=0.1)
        assert receive(uploads[0]) == (503, ["1"])
    wait_until(lambda: api.get("t")[1].get("records") == [])


def test_clients_that_do_not_read_make_room():
    request = b"GET /console/static/uPlot.iife.min.js HTTP/1.1\r\nHost: localhost\r\n\r\n"
    settings = {"http_connections_max": LIMIT, "http_api_streams_max": 1}
    with serving(**settings) as (_, api), ExitStack() as stack:
        for _ in range(LIMIT // 2):
            connect(api, stack, request * 300).setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        wait_until(lambda: status(api, RECORDS) == 200 and api.metric(EVICTIONS), pause_s=0.1)


def test_an_idle_connection_is_closed_after_the_configured_time():
    with serving(http_idle_timeout_ms=100) as (_, api), api.connect() as connection:
        connection.request("GET", "/health/live")
        connection.getresponse().read()
        connection.sock.settimeout(30)  # less than the default
        assert connection.sock.recv(1) == b""
