"""The connectors page shows the status topic, and trusts none of its records."""

import json
import time

import msgspec
import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_connect import Snapshot
from streambus_connect._runtime.status import STATUS_TOPIC, Status
from tests.broker.console.conftest import HOSTILE, ConsoleClient


@pytest.fixture
def page_with():
    with EmbeddedBroker(http="127.0.0.1:0") as broker:

        def get(records, topic=STATUS_TOPIC):
            with Admin(broker.address) as admin, Producer(broker.address) as producer:
                admin.create_topic(topic)
                for key, value in records:
                    producer.submit(topic, value, key=str(key))
            page = ConsoleClient(broker.http_address).get("connectors")
            assert page.status == 200
            return page

        yield get


def report(name, owner, state, age_s=0, **more):
    more["time_ms"] = int(time.time() - age_s) * 1000
    status = Status(name=name, kind="source", owner=owner, state=state, **more)
    return (name, owner), msgspec.json.encode(status)


def test_cluster_without_connectors(site):
    assert "No connector has reported" in site.get("connectors").text


def test_private_topic_counts_only_for_its_connector_and_hides_the_shared_one(page_with):
    page_with([report("shop", "forged:1", "failed"), report("old", "shared:1", "running")])
    own = [report("shop", "private:1", "running"), report("old", "forged:2", "failed")]
    text = page_with(own, f"{STATUS_TOPIC}.shop").text
    assert [each in text for each in ("private:1", "shared:1", "forged")] == [True, True, False]


def test_page_shows_live_tasks_or_else_the_last_one(page_with):
    snapshot = Snapshot("orders", 5, 90, 2)
    text = page_with(
        [
            report("shop", "former:1", "running", 99),
            report("killed", "a:1", "running", 40),
            report("shop", "a:2", "starting"),
            report("shop", "a:2", "running", retained_bytes=2 * 10**9, snapshot=snapshot),
            report("shop", "b:3", "failed", error="slot is gone", warnings=("truncated",)),
        ]
    ).text
    for each in ("killed lost", "shop running", "2.0 GB", "5 of about 90", "is gone", "truncated"):
        assert each in text
    assert "former" not in text
    assert "starting" not in text


def test_any_value_in_any_field_is_harmless(page_with):
    valid = json.loads(report("shop", "a:1", "failed", error="e")[1])
    odd = [HOSTILE, f"`{HOSTILE}`", "\ud800\u202e", "x" * 99_999, 10**400, -1, 1e999, None, [], {}]
    odd += [odd[:3], dict.fromkeys(("table", "rows", "rows_estimate"), HOSTILE)]
    values = [json.dumps(valid | {key: each}).encode() for key in valid for each in odd]
    page = page_with(enumerate([*values, None, b"\xff", b"[" * 99_999, b"1"]))
    assert HOSTILE in page.text
    assert "img" not in page.tags
    assert "\u202e" not in page.source
    assert "x" * 5000 not in page.source
