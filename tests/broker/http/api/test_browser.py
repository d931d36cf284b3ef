"""``EventSource`` and ``fetch`` in a real Chromium, from a page of another origin."""

import ssl
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest
from playwright.sync_api import sync_playwright

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from tests.broker.console.chromium import CHROMIUM, FLAGS
from tests.broker.http.api.conftest import API, WAIT_S, Client, serving, values
from tests.broker.http.api.test_access import logins_limited
from tests.broker.http.api.test_app import guide
from tests.broker.secured import Certificates
from tests.support.nginx import NGINX, nginx
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(not CHROMIUM, reason="no Chromium here: apt-get install chromium")
FOLLOW = """url => {
    window.seen = []; window.problems = [];
    window.events = new EventSource(url + "/events", {withCredentials: true});
    events.onmessage = event => seen.push(JSON.parse(event.data).value);
    events.addEventListener("problem", event => problems.push(JSON.parse(event.data).error));
}"""
CAPTURE = """() => {
    window.seen = []; window.problems = [];
    console.log = value => seen.push(value);
    console.warn = error => problems.push(error);
}"""
POST = """([url, mode]) => fetch(url + "/records", {
    method: "POST", mode, credentials: "include",
    headers: {"Content-Type": "application/json"}, body: '{"value": "posted"}',
}).then(response => response.status, () => "blocked")"""


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture(scope="module")
def origin(tmp_path_factory):
    """An HTTPS origin of the broker's site: Chromium withholds passwords from other sites."""
    folder = Certificates(tmp_path_factory.mktemp("page") / "certificates").broker(1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{folder}/broker.crt", f"{folder}/broker.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        server.socket = context.wrap_socket(server.socket, True, do_handshake_on_connect=False)
        Thread(target=server.serve_forever).start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        yield started
        started.close()


@pytest.fixture
def page(browser, origin):
    with browser.new_context(ignore_https_errors=True) as context:
        context.set_default_timeout(WAIT_S * 1000)
        page = context.new_page()
        page.goto(origin)
        yield page


def test_the_guides_script_logs_records(page, origin):
    with serving(http_api_origins=origin) as (broker, api), Admin(broker.address) as admin:
        admin.create_topic("orders")
        page.add_script_tag(content=guide("js", broker))
        page.wait_for_function("events.readyState === EventSource.OPEN")
        with page.expect_console_message(lambda each: each.type == "log") as logged:
            api.write("orders", {"value": {"json": {"total": 42}}})
        assert logged.value.args[0].json_value() == {"total": 42}


@pytest.mark.skipif(not NGINX, reason="no nginx here: apt-get install nginx-light")
def test_the_guides_script_resumes_behind_the_guides_nginx(page, tmp_path):
    port, *ports = free_ports(3)
    listen, http = (f"127.0.0.1:{each}" for each in ports)
    proxy, written = f"localhost:{port}", []
    settings = {"data_dir": str(tmp_path / "data"), "listen": listen, "retention_check_ms": 100}

    def write():
        with Producer(listen) as producer:
            for partition in (0, 1, 2) * 2:
                written.append(len(written))
                producer.send("orders", b"%d" % written[-1], partition=partition)

    @contextmanager
    def outage():
        """Stop the broker until the page has seen a 502, then run it where the page cannot read."""
        with page.expect_response(lambda each: each.status == 502):
            broker.stop()
        with EmbeddedBroker(**API | settings) as hidden:
            yield Client(hidden.http_address)
        broker.start()

    with EmbeddedBroker(**settings, http=http, http_api=True) as broker:
        with Admin(listen) as admin:
            admin.create_topic("orders", partitions=3)
        config = guide("nginx", broker).replace("listen 8080", f"listen 127.0.0.1:{port}")
        with nginx(tmp_path, config.replace("app.example.com", "localhost"), port):
            page.goto(f"http://{proxy}/")
            page.evaluate(CAPTURE)
            page.add_script_tag(content=guide("js", broker).replace(http, proxy))
            page.wait_for_function("url.searchParams.has('cursor')")
            for _ in range(2):  # the first restart comes before any record
                with outage():
                    write()
                write()
                page.wait_for_function(f"seen.length >= {len(written)}")
            expected = sorted(written, key=lambda n: n % 3)

            with outage() as api, Admin(listen) as admin:
                write()
                admin.alter_topic("orders", config={"retention_ms": 1})
                wait_until(lambda: api.get("orders")[1].get("records") == [])
            page.wait_for_function("problems.includes('OFFSET_OUT_OF_RANGE')")
            assert page.evaluate("events.readyState === EventSource.CLOSED")
            assert sorted(page.evaluate("seen"), key=lambda n: n % 3) == expected


def test_event_source_resumes_after_restarts_and_refusals(page, origin):
    with serving(http_api_origins=origin, http_api_streams_max=1) as (broker, api):
        page.evaluate(FOLLOW, f"http://{broker.http_address}/v1/topics/t")
        page.wait_for_function("events.readyState === EventSource.OPEN")
        for count in (1, 2):  # the first restart comes before any record
            page.context.set_offline(True)
            broker.restart()
            with Producer(broker.address) as producer:
                producer.send("t", b"%d" % count)
            with api.follow("t"):  # takes the only slot
                page.evaluate("problems = []")
                page.context.set_offline(False)
                page.wait_for_function("problems.includes('TOO_BUSY')")
            page.wait_for_function(f"seen.length >= {count}")
        with Admin(broker.address) as admin:
            admin.delete_topic("t")
        page.wait_for_function("events.readyState === EventSource.CLOSED")
        assert page.evaluate("[seen, problems.at(-1)]") == [["1", "2"], "UNKNOWN_TOPIC"]


@pytest.mark.parametrize("is_listed", [True, False])
def test_only_a_listed_page_can_use_the_consoles_login(page, origin, tmp_path, is_listed):
    certificates, password = Certificates(tmp_path / "certificates"), "correct-horse-battery"
    settings = {"security": certificates.broker(1), "http_api_origins": origin * is_listed}
    security = certificates.user("admin")
    with (
        EmbeddedBroker(**API, **settings) as broker,
        Admin(broker.address, security=security) as admin,
    ):
        admin.create_topic("t")
        admin.add_user("alice", password)
        admin.alter_grants("alice", add=["read t", "write t"])
        assert page.goto(f"https://alice:{password}@{broker.http_address}/console/").status == 200
        page.goto(origin)
        url = f"https://{broker.http_address}/v1/topics/t"
        page.evaluate(FOLLOW, url)
        page.wait_for_function(
            f"events.readyState === EventSource.{'OPEN' if is_listed else 'CLOSED'}"
        )
        page.evaluate(POST, [url, "no-cors"])  # as a form would, without a preflight
        assert page.evaluate(POST, [url, "cors"]) == (200 if is_listed else "blocked")
        page.wait_for_function(f"seen.length === {is_listed:d}")
        stored = Client(broker.http_address, security.context()).read("t")
        assert values(stored) == ["posted"] * is_listed
        if is_listed:
            with logins_limited(broker):
                admin.add_user("bob", password)  # open connections must log in again
                page.evaluate("events.close()")
                page.evaluate(FOLLOW, url)
                page.wait_for_function("problems.length > 1")  # it has not given up
