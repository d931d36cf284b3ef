"""POST: forms of records, placement, validation and size limits."""

import gc
import json
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse

import pytest

from streambus_client import Producer, QueueConsumer, record_as_json
from tests.broker.http.api.conftest import BINARY, WAIT_S, serving, values
from tests.support.counting import Work
from tests.support.slices import full_only
from tests.support.waiting import wait_until


def test_every_form_of_record_reaches_a_native_consumer(api, broker, new_topic):
    topic, copy = new_topic(), new_topic()
    posted = [
        {"value": "Grüße\n", "key": "", "headers": {"a": "1"}, "timestamp_ms": 7},
        {"value": {"json": {"n": 2**70, "base64": None}}, "timestamp_ms": 0},
        {"value": {"base64": "/wA="}, "headers": [["a", None], ["a", {"base64": "/w=="}]]},
        {"value": None, "key": {"base64": "/g=="}},
        {"value": {"json": None}},
    ]
    assert [each["offset"] for each in api.write(topic, posted)] == [0, 1, 2, 3, 4]
    api.write(topic, bytes(range(256)), BINARY, key="é")
    api.write(topic, b"", BINARY)
    stored = broker.records(topic)
    assert [(each.key, each.value, list(each.headers)) for each in stored] == [
        (b"", "Grüße\n".encode(), [("a", b"1")]),
        (None, b'{"n":%d,"base64":null}' % 2**70, []),
        (None, b"\xff\0", [("a", None), ("a", b"\xff")]),
        (b"\xfe", None, []),
        (None, b"null", []),
        ("é".encode(), bytes(range(256)), []),
        (None, b"", []),
    ]
    assert [each.timestamp_ms for each in stored[:2]] == [7, 0]
    lines = list(map(record_as_json, stored))
    assert api.read(topic) == list(map(json.loads, lines))
    api.write(copy, "\r\n".join(lines).encode(), {"Content-Type": "application/x-ndjson"})
    assert [each[1:] for each in broker.records(copy)] == [each[1:] for each in stored]


@pytest.mark.parametrize("config", [{}, {"partitioner": "crc32"}])
@pytest.mark.parametrize("options", [{}, {"partitioner": "murmur2"}, {"partitioner": "crc32"}])
def test_keys_go_where_a_producer_sends_them(api, broker, new_topic, options, config):
    topic, keys = new_topic(7, **config), [f"key-{n}" for n in range(30)]
    results = api.write(topic, [{"key": key, "value": key} for key in [*keys, ""]], **options)
    stored = {(each.partition, each.offset): each.key.decode() for each in broker.records(topic)}
    assert [stored[each["partition"], each["offset"]] for each in results] == [*keys, ""]
    with Producer(broker.address, **options) as producer:
        expected = [producer.send(topic, b"", key=key).partition for key in keys]
    assert [each["partition"] for each in results[:-1]] == expected


def test_delay_sets_the_delivery_time(api, broker, new_topic):
    topic, before_ms = new_topic(delay_ms_max=600_000), time.time() * 1000 - 1000
    api.write(topic, {"value": "", "delay_ms": 600_000, "timestamp_ms": 5, "headers": {"a": "b"}})
    api.write(topic, b"", BINARY, delay_ms=600_000)
    first, second = broker.records(topic)
    for record in (first, second):
        posted_ms = int(record.header("streambus.deliver_at")) - 600_000
        assert before_ms <= posted_ms <= time.time() * 1000 + 1000
    assert first.header("a") == "b"


def test_a_queue_worker_gets_a_delayed_job_when_it_is_due(api, admin, broker, new_topic):
    topic, received_s = new_topic(delay_ms_max=3_600_000), {}
    admin.create_queue(topic, topic)
    with QueueConsumer(broker.address, topic, group=topic) as queue:

        def receive(count):
            while len(received_s) < count:
                records = queue.poll(timeout=WAIT_S)
                assert records
                for record in records:
                    received_s[record.value] = time.time()
                    queue.done(record)

        api.write(topic, [{"value": "in an hour", "delay_ms": 3_600_000}, {"value": "now"}])
        receive(1)  # the worker is ready, so only the delay can hold back the next jobs
        due_s = int(time.time() * 1000 + 1500) / 1000
        api.write(topic, {"value": "field", "delay_ms": 1500})
        api.write(topic, b"query", BINARY, delay_ms=1500)
        receive(3)
    assert received_s.keys() == {b"now", b"field", b"query"}
    assert min(received_s[b"field"], received_s[b"query"]) >= due_s


def test_the_querys_defaults_replace_null_fields(api, new_topic):
    topic = new_topic(8, delay_ms_max=600_000)
    unset = {"value": None, "key": None, "partition": None, "delay_ms": None}
    own = {"value": "", "key": "", "partition": 0, "delay_ms": 0}
    api.write(topic, [unset, own], key="k", partition=5, delay_ms=600_000)
    first, second = records = api.read(topic)
    found = [(each["value"], each["key"], each["partition"]) for each in records]
    assert found == [("", "", 0), (None, "k", 5)]
    assert int(second["headers"][0][1]) - int(first["headers"][0][1]) == 600_000


@pytest.mark.parametrize(
    ("limit_ms", "delay"),
    [
        (0, {"delay_ms": 1}),
        (60_000, {"delay_ms": 60_001}),
        (60_000, {"headers": {"streambus.deliver_at": "9" * 15}}),  # refused by the leader
    ],
)
def test_an_excessive_delay_is_refused(api, new_topic, limit_ms, delay):
    topic = new_topic(delay_ms_max=limit_ms)
    status, problem = api.post(topic, {"value": "x", **delay})
    assert (status, problem["error"]) == (400, "INVALID_DELAY")
    assert api.read(topic) == []
    api.write(topic, {"value": "x", "delay_ms": limit_ms})


@pytest.mark.parametrize(
    ("record", "status", "message"),
    [
        (b"{", 400, "not JSON"),
        (b'"\xff"', 400, "not UTF-8"),
        (b"[" * 200_000, 400, "nested"),
        (b"7", 400, "record 1 is not an object"),
        (b'{"value": {"id": 1}}', 400, '{"json": ...}'),
        (b'{"value": {"json": 1e999}}', 400, "out of range"),
        (b'{"value": {"json": "\\ud800"}}', 400, "surrogate"),
        (b'{"value": {"base64": "?"}}', 400, "not base64"),
        (b'{"value": "", "keys": "a"}', 400, "'keys'"),
        (b'{"value": "", "delay_ms": -1}', 400, "delay_ms"),
        (b'{"value": "", "delay_ms": true}', 400, "delay_ms"),
        (b'{"value": "", "delay_ms": 1, "headers": {"streambus.deliver_at": "1"}}', 400, "both"),
        (b'{"value": "", "timestamp_ms": 99999999999999999999}', 400, "timestamp_ms"),
        (b'{"value": "", "headers": [%b]}' % b",".join([b'["a",""]'] * 1001), 400, "headers"),
        (b'{"value": "", "partition": -1}', 404, "no partition -1"),
        (b'{"value": "", "partition": 1}', 400, "without a key"),
        (b'{"value": "%b"}' % (b"x" * 2000), 413, "record 1 takes"),
        (b",".join([b"{}"] * 10_000), 413, "10,000 records"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_one_invalid_record_refuses_the_whole_request(api, new_topic, record, status, message):
    topic = new_topic(2, max_message_bytes=2000, cleanup_policy="compact")
    found = api.post(topic, b'[{"key": "k", "value": "good", "partition": 0}, %b]' % record)
    assert found[0] == status
    assert message in found[1]["message"]
    assert "records" not in found[1]
    assert found[1]["maybe_written"] is False
    assert api.read(topic) == []


def test_unusable_requests_are_refused(api, new_topic):
    topic, record = new_topic(), {"value": "x"}
    assert api.post(topic, [])[0] == api.post(topic, b"")[0] == 400
    assert api.post(topic, record, {"Content-Type": "text/plain"})[0] == 415
    assert api.post(topic, b"x", BINARY | {"Content-Encoding": "gzip"})[0] == 415
    assert api.post(topic, {"value": "x" * 2**22})[1]["error"] == "FRAME_TOO_LARGE"
    assert api.post(topic, [record] * 1000, key="k" * 20_000)[0] == 413
    assert api.post("missing", record)[0] == 404
    assert api.post("__coordination", record)[0] == 400
    assert api.post(new_topic(importing=True), record)[0] == 409
    assert api.read(topic) == []


def test_many_records_are_split_into_batches_in_order(api, new_topic):
    topic, texts = new_topic(3, max_message_bytes=2000), [f"{n:0100}" for n in range(200)]
    results = api.write(topic, [{"value": text} for text in texts])
    assert [each["offset"] for each in results] == list(range(200))
    assert values(api.read(topic)) == texts


def test_a_batch_that_the_leader_refuses_stops_only_its_partition(api, new_topic):
    topic = new_topic(2, max_message_bytes=2000, timestamp_before_ms_max=3_600_000)
    records = [{"value": letter * 1500, "partition": 0} for letter in "abcd"]
    records[1]["timestamp_ms"], records[3]["partition"] = 1, 1
    status, found = api.post(topic, records)
    assert (status, found["error"]) == (400, "INVALID_TIMESTAMP")
    assert found["maybe_written"] is True
    assert [each["status"] for each in found["records"]] == [
        "written",
        "failed",
        "failed",
        "written",
    ]
    assert [value[0] for value in values(api.read(topic))] == ["a", "d"]


def begin_post(connection, size_bytes):
    connection.request("POST", "/v1/topics/t/records", b"", BINARY | {"Content-Length": size_bytes})


def test_bodies_are_limited_in_size_and_time():
    with serving(request_bytes_max=65_536, frame_timeout_ms=2000) as (_, api):
        assert api.post("t", iter([bytes(40_000)] * 2), BINARY)[0] == 413  # chunked
        for size_bytes, status in ((10**9, 413), (10, 408)):
            with api.connect() as connection:
                begin_post(connection, size_bytes)
                assert connection.getresponse().status == status
        assert api.read("t") == []


@pytest.mark.real_time
def test_slow_body_may_take_longer_than_the_frame_timeout():
    def parts():
        for _ in range(25):
            time.sleep(0.1)
            yield bytes(20_000)

    with serving(frame_timeout_ms=2000) as (_, api):
        assert api.post("t", parts(), BINARY)[0] == 200


def test_unfinished_bodies_share_a_memory_limit_and_write_nothing():
    with serving(queued_bytes_max=2**20) as (_, api):
        with api.connect() as connection:
            begin_post(connection, 2**24)
            connection.send(bytes(2**24 - 1))  # more than the socket buffers hold
            wait_until(lambda: api.post("t", b"[]")[0] == 429)
        wait_until(lambda: api.post("t", b"[]")[0] == 400)
        assert api.read("t") == []


@pytest.mark.parametrize(
    ("last", "status"),
    [
        pytest.param({"value": ""}, 200, marks=full_only),
        ({}, 400),
        pytest.param({"value": "", "partition": 1}, 404, marks=full_only),
    ],
)
def test_concurrent_requests_hold_one_parsed_body(api, new_topic, last, status):
    topic = new_topic()
    body = json.dumps([*[{"value": "", "headers": [["ab", "cd"]] * 100}] * 100, last]).encode()

    def peak_bytes(count):
        gc.disable()  # a reference cycle must not keep a refused body either
        tracemalloc.start()
        try:
            with ThreadPoolExecutor(count) as threads:
                found = threads.map(
                    lambda _: api.post(topic, body, timeout_ms=60_000), range(count)
                )
                assert [each[0] for each in found] == [status] * count
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            gc.enable()

    api.write(topic, {"value": "loads the code"})
    assert peak_bytes(9) - peak_bytes(1) < 8 * 6 * len(body)


def test_only_a_write_creates_a_topic_automatically():
    with serving(auto_create_topics=True) as (_, api):
        assert api.get("new")[0] == 404
        api.write("new", {"value": "x"})
        assert values(api.read("new")) == ["x"]


def test_json_numbers_are_stored_with_their_digits(api, broker, new_topic):
    topic, value = new_topic(), b'{"a":[12345678901234567.89,1.10,1e-400,0.5],"b":"1.10"}'
    api.write(topic, b'{"value": {"json": %b}}' % value)
    assert [each.value for each in broker.records(topic)] == [value]


def test_concurrent_requests_share_a_sync(api, broker, new_topic):
    topic, tree = new_topic(), broker.broker.data_tree
    api.write(topic, b"first", BINARY)
    log = broker.broker.node.logs[topic, 0]
    is_held, may_sync = threading.Event(), threading.Event()
    tree.on_durable(0, lambda _: (is_held.set(), may_sync.wait(WAIT_S)))  # holds the sync thread
    assert is_held.wait(WAIT_S)
    with ThreadPoolExecutor(16) as threads:
        try:
            posts = [threads.submit(api.write, topic, b"x", BINARY) for _ in range(16)]
            wait_until(lambda: log.next_offset == 17, "all appends, without a sync between them")
            assert not any(each.done() for each in posts)
        finally:
            may_sync.set()
        assert sorted(each.result()[0]["offset"] for each in posts) == list(range(1, 17))


def test_a_small_request_takes_one_turn(api, broker, new_topic):
    topic = new_topic()
    api.write(topic, b"first", BINARY)
    request = (
        f"POST /v1/topics/{topic}/records HTTP/1.1\r\nHost: localhost\r\n"
        "Content-Type: application/octet-stream\r\nContent-Length: 1\r\n\r\nx"
    )
    with api.connect() as connection:
        connection.connect()
        with Work("streambus_broker.network.scheduler").in_loop(broker.broker.node.loop) as work:
            connection.sock.sendall(request.encode())
            with HTTPResponse(connection.sock) as response:
                response.begin()
                assert json.load(response)["records"][0]["offset"] == 1
    assert 1 <= work.calls["wait_for_turn"] <= 2  # a wait is resumed once


@pytest.mark.parametrize(
    ("config", "is_deleted"),
    [
        ({}, True),
        ({"retention_ms": -1}, False),
        ({"cleanup_policy": "compact"}, False),
        ({"message_timestamp_type": "append_time"}, False),
    ],
)
def test_response_warns_of_timestamps_past_the_retention(api, new_topic, config, is_deleted):
    topic = new_topic(**{"retention_ms": "7d"} | config)
    old, new = {"key": "k", "value": "v", "timestamp_ms": 7}, {"key": "k", "value": "v"}
    status, found = api.post(topic, [old, new])
    assert (status, "retention_ms" in found.get("warning", "")) == (200, is_deleted)
    assert "warning" not in api.post(topic, [new])[1]
