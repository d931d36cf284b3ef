"""Event streams: resuming, limits, slow readers and shutdown."""

import io
import json
import tracemalloc
from contextlib import ExitStack, suppress
from http.client import IncompleteRead

import pytest

from streambus_client import Producer
from tests.broker.http.api.conftest import serving, values
from tests.support.slices import full_only
from tests.support.waiting import wait_until

STREAMS = "streambus_http_api_streams"


def test_a_stream_resumes_after_any_event(api, new_topic):
    topic, seen = new_topic(3), []
    api.write(topic, {"value": "before"})
    with api.follow(topic) as events:
        events.block()
    api.write(topic, [{"value": str(n), "partition": n % 3} for n in range(9)])
    for _ in range(9):
        with api.follow(topic, events.last_id, start="earliest") as events:
            seen += values(events.records(1))
    assert sorted(seen) == list("012345678")
    assert api.read(topic, cursor=events.last_id) == []


@pytest.mark.parametrize(("query", "data"), [({}, None), ({"status": "events"}, "{}")])
def test_a_keepalive_cannot_be_taken_for_a_record(api, new_topic, query, data):
    with api.follow(new_topic(), **query) as events:
        fields = events.block()
    assert (fields["event"], fields.get("data")) == ("keepalive", data)


@pytest.mark.parametrize("query", [{"offset": 9}, {"partition": 9}, {"cursor": "?"}, {"typo": 1}])
def test_a_page_can_ask_for_permanent_errors_as_events(api, new_topic, query):
    topic = new_topic()
    _, problem = api.call("GET", topic, "events", query, None, {"Accept": "text/event-stream"})
    with api.follow(topic, status="events", **query) as events:
        assert events.problem() == problem | {"retriable": False}


def test_a_stream_includes_new_partitions_and_ends_with_its_topic(api, admin, new_topic):
    topic = new_topic()
    with api.follow(topic) as events, api.follow(topic, partition=0) as single:
        admin.alter_topic(topic, partitions=2)
        api.write(topic, {"value": "added"}, partition=1)
        assert values(events.records(1)) == ["added"]
        api.write(topic, {"value": "first"}, partition=0)
        assert values(events.records(1)) == values(single.records(1)) == ["first"]
        admin.delete_topic(topic)
        assert events.problem()["error"] == "UNKNOWN_TOPIC"
        assert events.response.read() == b""
    admin.create_topic(topic, partitions=2)
    api.write(topic, [{"value": "", "partition": n % 2} for n in range(6)])
    assert api.get(topic, cursor=events.last_id)[0] == 416


def test_streams_are_limited_and_leave_room_for_other_requests():
    with serving(http_api_streams_max=110) as (_, api):
        with ExitStack() as stack:
            streams = [stack.enter_context(api.follow("t")) for _ in range(110)]
            assert api.call("GET", "t", "events", {})[0] == 429
            with api.follow("t") as refused:
                assert "http_api_streams_max" in refused.problem()["message"]
            api.write("t", {"value": "x"})
            assert all(values(each.records(1)) == ["x"] for each in streams)
            assert api.metric(STREAMS) == 110
        wait_until(lambda: api.metric(STREAMS) == 0)
        assert api.metric('streambus_http_api_records_total{direction="in"}') == 1
        assert api.metric('streambus_http_api_records_total{direction="out"}') == 110
        assert api.metric('streambus_http_api_responses_total{status="429"}') == 1
        assert api.metric('streambus_http_refusals_total{status="429"}') == 2


def fill(broker, **options):
    """Write 40 MB, far more than the socket buffers hold."""
    with Producer(broker.address, acks=1, **options) as producer:
        for _ in range(400):
            producer.send("t", b"x" * 100_000)


@pytest.mark.parametrize("options", [pytest.param({}, marks=full_only), {"compression": "zstd"}])
def test_a_slow_reader_costs_bounded_memory_and_loses_nothing(options):
    with serving(tail_cache_bytes=0, block_cache_bytes=0) as (broker, api), ExitStack() as stack:
        fill(broker, **options)
        broker.restart()  # so that no flush allocates memory during the measurement
        api.get("t", limit=1)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        slow = [stack.enter_context(api.follow("t", offset=0)) for _ in range(4)]
        with api.follow("t", offset=0) as fast:  # meanwhile the others could have read it all
            assert fast.offsets(400) == list(range(400))
        assert tracemalloc.get_traced_memory()[1] < 12_000_000
        tracemalloc.stop()
        assert slow[0].records(1)[0]["offset"] == 0
        assert slow[0].offsets(399) == list(range(1, 400))


def test_a_stalled_reader_is_disconnected_but_an_idle_stream_is_not():
    with serving(idle_timeout_ms=2000) as (broker, api):
        fill(broker)
        with api.follow("t") as idle, api.follow("t", offset=0):
            wait_until(lambda: api.metric(STREAMS) == 1, pause_s=0.2)
            api.write("t", {"value": "x"})
            assert values(idle.records(1)) == ["x"]


def test_open_streams_do_not_delay_a_shutdown():
    log = io.StringIO()
    with serving(log_stream=log, shutdown_timeout_ms=3_600_000) as (broker, api):
        fill(broker)
        counters = broker.broker.http_counters
        with api.follow("t") as idle, api.follow("t", offset=0):
            idle.block()
            broker.restart()
            assert counters.streams == 0
            with suppress(ConnectionError, IncompleteRead):
                idle.response.read()
        api.write("t", {"value": "after"})
        with api.follow("t", idle.last_id) as events:
            assert values(events.records(1)) == ["after"]
    assert [
        each for each in map(json.loads, log.getvalue().splitlines()) if each["level"] == "error"
    ] == []
