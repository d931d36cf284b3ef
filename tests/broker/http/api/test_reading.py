"""Ranges, and what both ranges and streams return from unusual logs."""

from contextlib import suppress

import confluent_kafka
import pytest

from streambus_broker.controller.truncations import Truncation
from streambus_broker.errors import RefusedError
from streambus_broker.http.api.cursor import parse_cursor
from streambus_broker.http.api.parameters import READ, parse_query
from streambus_client import Producer
from tests.broker.http.api.conftest import BINARY, serving, values
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({}, "0123456789"),
        ({"partition": 1}, "13579"),
        ({"partition": 0, "offset": 1, "end_offset": 4}, "246"),
        ({"partition": 0, "offset": 3, "end_offset": 99}, "68"),
        ({"partition": 0, "offset": 3, "end_offset": 1}, ""),
        ({"partition": 0, "offset": 5}, ""),
        ({"since": 3000, "until": "1970-01-01T00:00:08"}, "34567"),
        ({"since": "-5m"}, ""),
        ({"until": "now"}, "0123456789"),
        ({"start": "latest"}, ""),
    ],
)
def test_ranges_are_read_in_pages(api, new_topic, query, expected):
    topic = new_topic(2)
    api.write(
        topic, [{"value": str(n), "partition": n % 2, "timestamp_ms": n * 1000} for n in range(10)]
    )
    assert "".join(sorted(values(api.read(topic, limit=2, **query)))) == expected


@pytest.mark.parametrize(
    "text",
    [
        b"1797517800000",
        b"1797517800",
        b"20261217143000",
        b"2026-12-17+14:30",
        b"2026-12-17T14:30:00+00:00",
        b"2026-12-17T16:30:00.000+0200",
        b"2026-12-17T16:30%2B02:00",
    ],
)
def test_times_are_read_as_date_prints_them(text):
    query = parse_query(b"since=%b&until=%b" % (text, text), READ, 1_800_000_000_000)
    assert query["since"] == query["until"] == 1_797_517_800_000


@pytest.mark.parametrize("resource", ["records", "events"])
def test_invalid_positions_are_refused(api, new_topic, resource):
    topic = new_topic(2)
    tag = api.get(topic)[1]["cursor"][:8]
    for query, status in (
        ({"offset": 0}, 400),
        ({"offsets": 0}, 400),
        ({"partition": [0, 1]}, 400),
        ({"partition": "²"}, 400),
        ({"partition": 0, "offset": 2**63}, 400),
        ({"start": "earliest", "since": 0}, 400),
        ({"since": "soon"}, 400),
        ({"since": "9" * 90}, 400),
        ({"since": b"\xff"}, 400),
        ({"format": "xml"}, 400),
        ({"cursor": "7"}, 400),
        ({"cursor": f"{tag}.0-{2**63}-0"}, 400),
        ({"cursor": f"{tag}.2-0-0"}, 404),
        ({"partition": 2}, 404),
        ({"partition": 0, "offset": 1}, 416),
        ({"cursor": api.get(new_topic(2))[1]["cursor"]}, 416),
    ):
        assert api.call("GET", topic, resource, query)[0] == status, query
    assert api.call("GET", "missing", resource, {})[0] == 404


def test_a_wide_topic_is_read_by_partition(api, admin, new_topic):
    topic = new_topic(257)
    api.write(topic, [{"value": str(n), "partition": n} for n in range(257)])
    assert "partition=" in api.get(topic)[1]["message"]
    assert values(api.read(topic, partition=256)) == ["256"]
    admin.delete_topic(topic)


def test_pages_are_bounded_and_take_turns_among_partitions(api, new_topic):
    topic = new_topic(2)
    for partition in (0, 0, 0, 1):
        api.write(topic, b"x" * 600_000, BINARY, partition=partition)
    first = api.get(topic)[1]
    second = api.get(topic, cursor=first["cursor"])[1]
    assert [each["partition"] for each in first["records"]] == [0, 0]
    assert [each["partition"] for each in second["records"]] == [1, 0]
    assert (first["more"], second["more"]) == (True, False)


def test_json_values_are_embedded_without_loss(api, new_topic):
    topic, others = new_topic(), ["NaN", "", None, "[" * 500 + "]" * 500, "1\n\ndata: 2"]
    texts = ['{\r\n"a": 0.10000000000000000001}\n', "null", *others]
    api.write(topic, [{"value": text, "key": ',"value":null,'} for text in texts])
    expected = [{"json": {"a": 0.1}}, {"json": None}, *others]
    assert values(api.read(topic, format="json")) == expected
    with api.follow(topic, format="json", offset=0) as events:
        assert values(events.records(len(texts))) == expected
    with api.open("GET", f"/v1/topics/{topic}/records?format=json") as response:
        assert b"0.10000000000000000001" in response.read()


def test_only_committed_transactions_are_read(api, broker, new_topic):
    topic = new_topic()
    with Producer(broker.address) as producer, api.follow(topic) as events:
        with suppress(KeyError), producer.transaction() as transaction:
            transaction.send(topic, b"aborted" * 100_000)
            wait_until(lambda: broker.broker.node.logs[topic, 0].next_offset)
            assert api.write(topic, {"value": "plain"})[0]["offset"] == 1
            assert api.read(topic) == []
            raise KeyError
        with producer.transaction() as transaction:
            transaction.send(topic, b"committed")
        assert values(events.records(2)) == ["plain", "committed"]
    assert values(api.read(topic, limit=1)) == ["plain", "committed"]


@pytest.mark.parametrize("codec", ["none", "gzip", "zstd"])
def test_batches_of_a_kafka_producer_are_read(api, broker, new_topic, codec):
    topic = new_topic()
    settings = {"bootstrap.servers": broker.kafka_address, "compression.type": codec}
    producer = confluent_kafka.Producer(settings | {"linger.ms": 1000})
    for value in (b"skipped" * 100, b"\xff", None):
        producer.produce(topic, value, b"k", headers=[("h", b"1"), ("h", None)], timestamp=5)
    assert producer.flush(60) == 0
    records = api.read(topic, offset=1)
    assert values(records) == [{"base64": "/w=="}, None]
    assert [records[1][name] for name in ("key", "timestamp_ms", "headers")] == [
        "k",
        5,
        [["h", "1"], ["h", None]],
    ]
    with api.follow(topic, offset=1) as events:
        assert events.records(2) == records


def test_compacted_offsets_are_skipped(api, new_topic):
    topic = new_topic(cleanup_policy="compact", max_compaction_lag_ms=1)
    for keys in ("a", "aba", "a", "ac"):
        api.write(topic, [{"key": key, "value": key} for key in keys])
    api.write(topic, {"key": "c", "value": None})
    wait_until(lambda: [each["offset"] for each in api.read(topic)] == [2, 5, 7])
    assert values(api.read(topic, offset=0, limit=1)) == ["b", "a", None]
    assert api.read(topic, offset=3, end_offset=5) == []
    with api.follow(topic, offset=3) as events:
        api.write(topic, {"key": "d", "value": "d"})
        assert values(events.records(3)) == ["a", None, "d"]


def test_a_refused_reconnect_keeps_the_position():
    with serving(http_api_streams_max=1) as (_, api), api.follow("t") as first:
        cursor = first.block()["id"]
        with api.follow("t", cursor) as refused:
            assert refused.problem()["error"] == "TOO_BUSY"
            assert refused.last_id == cursor


def test_expired_offsets_are_an_error(api, admin, new_topic):
    topic = new_topic()
    cursor = api.get(topic)[1]["cursor"]
    api.write(topic, {"value": "old"})
    admin.alter_topic(topic, config={"retention_ms": 1})
    wait_until(lambda: api.get(topic, offset=0)[0] == 416)
    admin.alter_topic(topic, config={"retention_ms": -1})
    api.write(topic, {"value": "new"})
    headers = {"Last-Event-ID": cursor, "Accept": "text/event-stream"}
    status, problem = api.call("GET", topic, "events", {}, None, headers)
    assert (status, problem["message"]) == (416, "partition 0: offset 0 is not within 1 to 2")
    assert values(api.read(topic)) == ["new"]


def test_a_cursor_detects_offsets_that_an_unclean_election_lost(api, broker, new_topic):
    name = new_topic()
    api.write(name, [{"value": "x"}] * 3)
    cursor, topic = parse_cursor(api.get(name)[1]["cursor"]), broker.broker.node.state.topics[name]
    partition_id, epoch = topic.partitions[0].partition_id, topic.partitions[0].leader_epoch
    cursor.reconcile(topic, {partition_id: (Truncation(epoch, 0), Truncation(epoch + 1, 3))})
    with pytest.raises(RefusedError, match="lost its records from offset 2"):
        cursor.reconcile(topic, {partition_id: (Truncation(epoch + 1, 2),)})
