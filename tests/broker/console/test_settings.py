"""A topic's pages show its effective settings, and counts that agree with what they list."""

import re

import pytest

from streambus_broker.config.topics import TopicSettings
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.settings_page import describe_retention
from streambus_client import Admin, Producer, TopicPartition
from tests.broker.conftest import config_for
from tests.broker.console.conftest import ConsoleClient
from tests.support.waiting import wait_until


def test_settings_show_their_value_and_source(tmp_path):
    config = config_for(
        tmp_path, http="127.0.0.1:0", console_writes=True, default_retention_bytes=10**9
    )
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", config={"retention_ms": "36h"})
        site = ConsoleClient(broker.http_address)
        records, settings = site.get("topic", name="t"), site.get("settings", name="t")
    assert "cleanup policy delete · retention 36 h or 1 GB per partition" in records.text
    assert "retention_ms 129600000 36 h topic" in settings.text
    assert "retention_bytes 1000000000 1 GB cluster" in settings.text
    assert "max_message_bytes 1048576 1 MiB default" in settings.text
    assert "change?do=delete-topic&name=t" in set(settings.links) - set(records.links)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"cleanup_policy": "compact"}, "compact"),
        ({"retention_ms": -1}, "delete · retention unlimited"),
        ({"importing": True}, "delete, suspended during the import"),
    ],
)
def test_retention_is_named_only_where_it_applies(settings, text):
    assert describe_retention(TopicSettings(**settings)) == f"cleanup policy {text}"


def test_broker_counts_exclude_internal_partitions(tmp_path):
    config = config_for(tmp_path, http="127.0.0.1:0")
    with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
        admin.create_topic("t", partitions=10)
        admin.reset_group("g", {TopicPartition("t", 0): 0})
        site = ConsoleClient(broker.http_address)
        assert "controller 10 10 " in site.get("").text
        page = site.get("broker", id=1).text
    assert "10 leaders · 10 replicas" in page
    assert re.search(r"Partitions 10 and \d+ internal", page)


def test_record_count_excludes_markers_also_after_a_restart(tmp_path):
    def wait_for_markers(broker, count):
        site = ConsoleClient(broker.http_address)
        wait_until(lambda: f"markers take {count}" in site.get("topic", name="t").text)

    def shows_three(broker):
        site = ConsoleClient(broker.http_address)
        wait_until(lambda: "· 3 records" in site.get("topic", name="t").text)
        assert " t 1 1 3 " in site.get("").text
        pane = site.get("topic", name="t", at="0-2", only="record")
        assert [each[-3:] for each in pane.links[-2:]] == ["0-0", "0-4"], "Previous and Next"

    config = config_for(tmp_path, http="127.0.0.1:0")
    with EmbeddedBroker(config) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            for count in (1, 2, 3):
                with producer.transaction() as transaction:
                    transaction.send("t", b"record")
                wait_for_markers(broker, count)
        shows_three(broker)
    with EmbeddedBroker(config) as broker:
        shows_three(broker)
