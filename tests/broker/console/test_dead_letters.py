"""A dead letter links to its origin, and is replayed once."""

from contextlib import contextmanager
from itertools import islice
from urllib.parse import parse_qsl

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.dead_letters import origin_of
from streambus_client import Admin, Consumer, Producer, Record
from tests.broker.conftest import config_for
from tests.broker.console.conftest import HOSTILE, ConsoleClient
from tests.broker.console.test_changes import Browser, command_of
from tests.client.admin.test_replay import letter_headers
from tests.repository.test_command_guide import run_line
from tests.support.waiting import wait_until

LETTER = {"name": "dead", "group": "billing", "partition": "0", "offset": "0"}


@contextmanager
def broker_with_letter(tmp_path):
    """A broker with one dead letter from a worker."""

    def fail(_):
        consumer.stop()
        raise ValueError(HOSTILE)

    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0", console_writes=True)) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("orders", partitions=2)
            admin.create_topic("dead", partitions=1)
            producer.send("orders", b"poison", key=b"k", partition=1)
        with Consumer(broker.address, "orders", group="billing", start="earliest") as consumer:
            consumer.run(fail, dead_letters="dead")
        site = ConsoleClient(broker.http_address)
        wait_until(lambda: "poison" in site.get("topic", name="dead").text)
        yield broker


@pytest.fixture
def broker(tmp_path):
    with broker_with_letter(tmp_path) as broker:
        yield broker


def test_dead_letter_links_to_its_origin_and_its_replay(broker):
    site = ConsoleClient(broker.http_address)
    page = site.get("topic", name="dead", at="0-0")
    assert "1 partition · 1 record " in page.text
    assert f"Error ValueError: {HOSTILE}" in page.text
    assert "img" not in page.tags
    assert {"topic?name=orders&at=1-0", "group?name=billing"} <= set(page.links)
    [replay] = [each for each in page.links if "do=replay" in each]
    assert dict(parse_qsl(replay.partition("?")[2])) == {"do": "replay", **LETTER}
    assert "Dead letter" not in site.get("topic", name="orders", at="1-0").text


@pytest.mark.parametrize("by_command", [False, True])
def test_dead_letter_is_replayed_once(broker, by_command):
    browser = Browser(broker.http_address)
    preview = browser.send("replay", **LETTER)
    assert "Every consumer of orders" in preview.text
    if by_command:
        run_line(f"{command_of(preview)} --yes", broker.address)
    else:
        assert browser.send("replay", **LETTER, sure="1").status == 303
    assert "replayed or discarded before" in browser.send("replay", **LETTER, sure="1").text
    with Producer(broker.address) as producer:
        producer.send("orders", b"end", partition=1)
    with Consumer(broker.address, "orders", start="earliest") as consumer:
        assert [each.value for each in islice(consumer, 3)] == [b"poison", b"poison", b"end"]


def test_records_of_the_console_are_not_dated_by_a_clock_that_is_behind(broker):
    node, browser = broker.broker.node, Browser(broker.http_address)
    true_ms = node.clock_ms() + 30 * 86_400_000
    node.loop.call_soon_threadsafe(node.time.resume_from, true_ms)
    assert browser.send("replay", **LETTER, sure="1").status == 303
    assert browser.send("write", name="orders", value="x", partition="1", sure="1").status == 303
    with Consumer(broker.address, "orders", start="earliest") as consumer:
        _, *written = islice(consumer, 3)
    assert [each.timestamp_ms > true_ms - 1000 for each in written] == [True, True]


def test_replay_of_anything_else_is_refused(broker):
    browser = Browser(broker.http_address)
    for wrong in (
        {"offset": "1"}, {"offset": "99"}, {"offset": ""}, {"partition": "9"}, {"group": "none"},
        {"name": "orders", "partition": "1"},
    ):  # fmt: skip
        assert browser.send("replay", **LETTER | wrong, sure="1").status == 400, wrong


def test_origin_is_that_of_the_last_failure():
    def origin(headers):
        return origin_of(Record("dead", 0, 0, 0, None, b"", tuple(headers)))

    nested = letter_headers() + letter_headers(None, "retries", 3)
    assert origin(nested) == ("retries", 3, 0, None, "E: e", False)
    assert origin([*nested, ("streambus.pointer", b"00")]).is_pointer
    assert origin([*nested, ("streambus.error", b"a\n\xff")]).error == "a \ufffd"
    assert origin([*nested, ("streambus.offset", b"-1")]) is None
    assert origin(letter_headers(partition="x")) is None
    assert origin([("streambus.topic", None)]) is None
