"""Search results are exported whole, as text, or the export says what it lacks."""

import io
import json
from urllib.request import urlopen

import openpyxl
import pytest
from openpyxl.utils.escape import unescape

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.http.console.export import RECORDS_MAX
from streambus_client import Admin, Producer
from tests.broker.conftest import config_for
from tests.broker.console.conftest import HOSTILE, ConsoleClient
from tests.support.waiting import wait_until

TEXTS = [
    "=1+1", "+1", "-1", "@SUM(A1)", "\t=1", "007", "12345678901234567890", "1e5", "2026-01-02",
    "TRUE", " a\r\nb ", "Grüße 🙂", "_x0041_", "bell\x07", "\uffff", HOSTILE,
]  # fmt: skip


@pytest.fixture
def broker(tmp_path):
    with EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin:
            admin.create_topic("t", partitions=3)
        yield broker


def download(broker, path="export", **query):
    """Return the name and the content of a file."""
    with urlopen(ConsoleClient(broker.http_address).url(path, **query), timeout=120) as response:
        return response.headers.get_filename(), response.read()


def sheet(broker, name):
    """Export a topic; return the cells from the key on, having checked that all are text."""
    _, data = download(broker, name=name, format="xlsx")
    heading, *rows = openpyxl.load_workbook(io.BytesIO(data)).active.rows
    assert [each.value for each in heading[3:]] == ["Key", "Value", "Headers", "Notes"]
    assert {(e.data_type, e.number_format) for row in rows for e in row if e.value} == {("s", "@")}
    return [[unescape(each.value or "") for each in row[3:]] for row in rows]


def test_values_stay_text_in_a_spreadsheet(broker):
    with Producer(broker.address) as producer:
        for text in TEXTS:
            data = text.encode()
            producer.submit("t", data, key=data, headers=[(text, data)], partition=0)
    assert sheet(broker, "t") == [[each, each, f"{each}={each}", ""] for each in TEXTS]


def test_spreadsheet_notes_every_field_that_it_cannot_hold(broker):
    with Producer(broker.address) as producer:
        for value in (None, b"\xff\0", b"x" * 32_767, b"x" * 200_000, "🙂".encode() * 20_000):
            producer.submit("t", value, partition=0)
    assert [(row[1], row[3]) for row in sheet(broker, "t")] == [
        ("", "tombstone"),
        ("/wA=", "value in base64"),
        ("x" * 32_767, ""),
        ("x" * 32_767, "value truncated"),
        ("🙂" * 16_383, "value truncated"),
    ]


def test_export_has_all_pages_of_a_search_oldest_first(shop, site):
    search = {"name": "orders", "q": "value.user = alice"}
    assert site.url("export", **search, format="jsonl") in map(
        site.url, site.get("topic", **search).links
    )
    name, data = download(shop, **search, format="jsonl")
    records = [json.loads(line) for line in data.splitlines()]
    assert name == "orders.jsonl"
    assert [each["key"] for each in records] == [f"order-{n}" for n in range(120) if n % 10]
    assert records[0]["headers"] == [["trace", "4bf92f"]]


def test_export_omits_aborted_records(broker):
    def abort():
        with producer.transaction() as transaction:
            transaction.send("t", b"aborted", partition=0)
            raise KeyError

    with Producer(broker.address) as producer:
        with pytest.raises(KeyError):
            abort()
        producer.send("t", b"kept", partition=0)
    wait_until(lambda: download(broker, name="t", format="jsonl")[1])
    assert [row[1] for row in sheet(broker, "t")] == ["kept"]


def test_export_beyond_the_limit_must_be_accepted_as_partial(broker):
    keys = [b"%d" % number for number in range(RECORDS_MAX + 1)]
    with Producer(broker.address) as producer:
        producer.submit_many("t", keys, keys=keys)
    page = ConsoleClient(broker.http_address).get("export", name="t", format="jsonl")
    assert page.status == 409
    name, data = download(broker, next(each for each in page.links if "partial" in each))
    assert name == "t-partial.jsonl"
    assert len(set(data.splitlines())) == data.count(b"\n") == RECORDS_MAX


def test_invalid_export_is_refused(site):
    assert site.get("export", name="orders", format="pdf").status == 400
    assert site.get("export", name="orders", format="xlsx", q="(").status == 400
    assert site.get("export", name="none", format="xlsx").status == 404


@pytest.mark.parametrize("name", ["odd-0-0.txt", "odd-0-1.json", "odd-0-3.bin"])
def test_downloaded_value_is_named_after_its_record(shop, name):
    assert download(shop, "value", name="odd", at=name[4:7])[0] == name
