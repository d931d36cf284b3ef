"""The requests of the `http` sink, and how it classifies responses."""

import base64
import socket
import ssl
import time
from dataclasses import dataclass
from email.utils import formatdate
from urllib.parse import unquote_to_bytes

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from streambus_client import Avro, Json, Record, RetryAfter, Topic
from streambus_connect.errors import ConfigError, InvalidRecordError, OutageError
from tests.broker.secured import Certificates
from tests.connect.endpoint import Endpoint
from tests.support.homemade_ca import write_homemade_ca

OLD, NEW, OTHER = (f"whsec_{base64.b64encode(bytes([n]) * 32).decode()}" for n in range(3))
RECORD = Record("shop.orders", 2, 7, 1000, b"k", '{"name": "Zoë"}'.encode(), ())


@pytest.fixture
def endpoint():
    with Endpoint() as server:
        yield server


@pytest.fixture
def sink(pipeline, endpoint):
    def create(**settings):
        file = pipeline.sink(type="http", topics=["t"], **{"url": endpoint.url, **settings})
        return pipeline.enter_context(pipeline.task(file).plugin())

    return create


@pytest.mark.parametrize(("secret", "valid"), [(NEW.rstrip("="), [NEW]), ([NEW, OLD], [NEW, OLD])])
def test_reference_library_verifies_each_secret(sink, endpoint, secret, valid):
    sink(secret=secret).handle(RECORD)
    [request] = endpoint.requests
    for each in valid:
        assert Webhook(each).verify(request.body, request.headers) == {"name": "Zoë"}
    with pytest.raises(WebhookVerificationError):
        Webhook(OTHER).verify(request.body, request.headers)


@dataclass
class Order:
    id: int


@pytest.mark.parametrize("codec", [Json, Avro])
def test_typed_value_is_sent_as_signed_json(pipeline, sink, endpoint, codec):
    pipeline.admin.create_topic(topic := Topic("t", value=codec(Order)))
    pipeline.producer.send(topic, Order(1))
    [record] = pipeline.records("t", 1)
    sink(secret=NEW).handle(record)
    sink(headers={"Content-Type": "application/octet-stream"}).handle(record)
    sink().handle(record._replace(value=b"\0\0\0\7\7 has no schema"))
    decoded, raw, other = endpoint.requests
    assert Webhook(NEW).verify(decoded.body, decoded.headers) == {"id": 1}
    assert (raw.body, raw.headers["webhook-id"]) == (record.value, decoded.headers["webhook-id"])
    assert other.body == b"\0\0\0\7\7 has no schema"
    with pytest.raises(InvalidRecordError, match="cannot decode"):
        sink().handle(record._replace(value=record.value[:5] + b"\xff"))
    headers = (("__value_schema_id", record.value[:5]),)
    sink().handle(record._replace(value=record.value[5:], headers=headers))
    assert endpoint.requests[-1].body == decoded.body
    assert int(endpoint.requests[-1].headers["streambus-schema-id"]) == int.from_bytes(
        headers[0][1]
    )


def test_id_is_stable_but_not_reused_by_a_recreated_topic(sink, endpoint):
    changes = {"timestamp_ms": 2, "value": b"1", "key": b"", "offset": 8, "partition": 0}
    for record in (RECORD, RECORD, *(RECORD._replace(**{k: v}) for k, v in changes.items())):
        sink().handle(record)
    ids = [each.headers["webhook-id"] for each in endpoint.requests]
    assert ids[0] == ids[1] == "msg_f1cee21f60431b3a867ed7ade5a45238"
    assert len(set(ids)) == 6


def test_request_has_exact_bytes_headers_and_login(sink, endpoint):
    url, data = endpoint.url.replace("//", "//me:p%40ss@") + "?a=b%20c", bytes(range(256))
    plugin = sink(url=url, method="PUT", headers={"Content-Type": "text/plain"})
    endpoint.respond = lambda _: (201, {}, b"thanks")
    plugin.handle(RECORD._replace(key=data, value=data))
    plugin.handle(RECORD._replace(key=None))
    first, second = endpoint.requests
    assert (first.method, first.path, first.body) == ("PUT", "/hook?a=b%20c", data)
    assert unquote_to_bytes(first.headers["streambus-key"]) == data
    assert first.headers["content-type"] == "text/plain"
    assert base64.b64decode(first.headers["authorization"].removeprefix("Basic ")) == b"me:p@ss"
    assert "streambus-key" not in second.headers
    assert first.port == second.port
    with pytest.raises(InvalidRecordError, match="key"):
        plugin.handle(RECORD._replace(key=b"k" * 5000))


@pytest.mark.parametrize(("mode", "expected"), [("skip", [None]), ("send", ["true", None])])
def test_tombstone_differs_from_an_empty_value(sink, endpoint, mode, expected):
    for value in (None, b""):
        sink(tombstones=mode).handle(RECORD._replace(value=value))
    assert [each.headers.get("streambus-tombstone") for each in endpoint.requests] == expected


def test_only_three_statuses_mark_a_record_invalid(sink, endpoint):
    plugin, statuses = sink(), (301, 307, 400, 401, 403, 404, 409, 410, 413, 422, 429, 500, 503)
    for status in statuses:
        endpoint.respond = lambda _, status=status: (status, {"location": "/other"}, b"no")
        kind = InvalidRecordError if status in (400, 413, 422) else OutageError
        with pytest.raises(kind, match=f"status {status}"):
            plugin.handle(RECORD)
    assert [each.path for each in endpoint.requests] == ["/hook"] * len(statuses)


def test_statuses_are_configurable(sink, endpoint):
    plugin = sink(delivered_statuses=[409], invalid_statuses=[500], secret=NEW)
    statuses = iter([409, 500, 400])
    endpoint.respond = lambda _: next(statuses)
    plugin.handle(RECORD)
    for kind in (InvalidRecordError, OutageError):
        with pytest.raises(kind):
            plugin.handle(RECORD)
    assert ["status 500" in each.problem for each in plugin.check([])] == [True]


def test_remedies_of_check_give_a_signed_delivery(sink, endpoint):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        plugin = sink(url=f"http://127.0.0.1:{closed.getsockname()[1]}", invalid_statuses=[500])
        unsigned, status, address = (each.remedy for each in plugin.check([]))
    assert "set attempts" in status
    assert "correct url" in address
    assert "whsec_$(openssl rand -base64 32)" in unsigned
    plugin = sink(secret=NEW, attempts=3, dead_letters="dead")
    assert not list(plugin.check([]))
    plugin.handle(RECORD)
    assert [Webhook(NEW).verify(x.body, x.headers) for x in endpoint.requests] == [{"name": "Zoë"}]


def test_retry_after_is_seconds_or_a_date(sink, endpoint):
    def wait_s(header):
        endpoint.respond = lambda _: (429, {"Retry-After": header}, b"")
        with pytest.raises((RetryAfter, OutageError)) as caught:
            sink().handle(RECORD)
        return getattr(caught.value, "seconds", None)

    assert wait_s("120") == 120
    assert 500 < wait_s(formatdate(time.time() + 600, usegmt=True)) <= 600
    assert wait_s("9" * 30) == 3600
    for header in ("soon", "-5", "", formatdate(0), "Fri, 31 Dec 99999 23:59:59 GMT"):
        assert wait_s(header) is None


def test_silent_or_closed_connection_is_an_outage(sink, endpoint):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        plugin = sink(url=f"http://127.0.0.1:{silent.getsockname()[1]}", timeout_ms="100ms")
        with pytest.raises(OutageError, match="timed out"):
            plugin.handle(RECORD)
    endpoint.respond = lambda _: None
    with pytest.raises(OutageError, match="no response"):
        sink().handle(RECORD)


@pytest.mark.parametrize(("chunk_bytes", "timeout"), [(65536, "60s"), (1, "5s")])
def test_endless_response_is_abandoned(sink, endpoint, chunk_bytes, timeout):
    def stream(request):
        request.output.write(b"HTTP/1.1 200 OK\r\n\r\n")
        for _ in range(3000):
            request.output.write(bytes(chunk_bytes))
            time.sleep(0.01)
        request.status = 200

    plugin, endpoint.respond = sink(timeout_ms=timeout), stream
    plugin.handle(RECORD)
    endpoint.respond = lambda _: 200
    plugin.handle(RECORD)
    assert [each.status for each in endpoint.requests] == [None, 200]


@pytest.mark.parametrize("piece", [b"H", b"HTTP/1.1 102 Processing\r\n\r\n"])
def test_slow_headers_do_not_extend_the_timeout(sink, endpoint, piece):
    """pinterest/teletraan#600: one webhook that never finished blocked all others."""

    def drip(request):
        for _ in range(3000):
            request.output.write(piece)
            time.sleep(0.01)

    endpoint.respond = drip
    with pytest.raises(OutageError, match="timed out"):
        sink(timeout_ms=200).handle(RECORD)


def test_interim_response_is_not_the_result(sink, endpoint):
    plugin, statuses = sink(), iter([200, 400])
    hints = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
    endpoint.respond = lambda request: request.output.write(hints) and next(statuses)
    plugin.handle(RECORD)
    with pytest.raises(InvalidRecordError):
        plugin.handle(RECORD)


@pytest.fixture
def tls(tmp_path):
    folder = Certificates(tmp_path).broker(1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{folder}/broker.crt", f"{folder}/broker.key")
    return context


def test_refusal_before_the_end_of_the_body_is_read(sink, tls):
    with Endpoint(tls) as server:
        for plugin in (sink(), sink(url=server.url, ca_file="broker-1/ca.crt")):
            with pytest.raises(InvalidRecordError, match="413"):
                plugin.handle(RECORD._replace(value=bytes(12_000_000)))


def test_private_ca_is_required_and_check_sends_no_request(sink, tls):
    with Endpoint(tls) as server:
        for settings in ({}, {"ca_file": "missing.crt"}, {"ca_file": "out.toml"}):
            plugin = sink(url=server.url, secret=NEW, **settings)
            [finding] = plugin.check([])
            assert "ca_file" in finding.remedy
            with pytest.raises(OutageError):
                plugin.handle(RECORD)
        plugin = sink(url=server.url, ca_file="broker-1/ca.crt")
        assert [each.is_error for each in plugin.check([])] == [False]
        plugin.handle(RECORD)
        assert server.accepted() == [RECORD.value]


def test_homemade_ca_is_trusted_as_a_setting_or_by_the_system(sink, tmp_path, monkeypatch):
    with Endpoint(write_homemade_ca(tmp_path)) as server:
        sink(url=server.url, ca_file="ca.crt").handle(RECORD)
        with pytest.raises(OutageError, match="mismatch"):
            sink(url=server.url.replace("127.0.0.1", "localhost"), ca_file="ca.crt").handle(RECORD)
        monkeypatch.setenv("SSL_CERT_FILE", f"{tmp_path}/ca.crt")
        sink(url=server.url).handle(RECORD)
        assert server.accepted() == [RECORD.value] * 2


def test_invalid_settings_are_named_but_not_quoted(sink, endpoint):
    for key, value in [
        ("url", "hunter2"), ("url", f"{endpoint.url}/hunter2\n"), ("url", "http://:hunter2"),
        ("secret", "hunter2"), ("secret", ""), ("secret", [NEW, "é hunter2"]),
        ("headers", {"a": "hunter2\r\nb: c"}), ("headers", {"Token: hunter2": ""}),
        ("headers", {"Content-Length": "1"}), ("ca_file", "ca.crt"), ("attempts", 0),
        ("invalid_statuses", [503]), ("invalid_statuses", [200]), ("delivered_statuses", [429]),
    ]:  # fmt: skip
        with pytest.raises(ConfigError, match=f"sinks.out.{key}") as caught:
            sink(**{key: value})
        assert "hunter2" not in str(caught.value)
