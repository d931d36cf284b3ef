"""Console changes are previewed, confirmed, authorized and protected against forgery."""

from __future__ import annotations

import html
import io
import json
import re
import signal
import urllib.parse
import urllib.request
from http.client import HTTPConnection, HTTPSConnection
from itertools import islice
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer, TopicPartition
from tests.broker.conftest import config_for
from tests.broker.console.conftest import HOSTILE, Page
from tests.broker.lifecycle.test_process import Process
from tests.broker.secured import Certificates
from tests.repository.test_command_guide import run_line
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterator
    from pathlib import Path


class Browser:
    """Keeps a cookie, fills in forms."""

    def __init__(self, address: str, context: ssl.SSLContext | None = None) -> None:
        self._address = address
        self._context = context
        self.cookie = ""
        self.headers: dict[str, str] = {}

    def _ask(self, method: str, path: str, body: str = "") -> Page:
        connection = (
            HTTPSConnection(self._address, timeout=60, context=self._context)
            if self._context
            else HTTPConnection(self._address, timeout=60)
        )
        headers = {"Content-Type": "application/x-www-form-urlencoded", **self.headers}
        if self.cookie:
            headers["Cookie"] = self.cookie
        connection.request(method, f"/console/{path}", body, headers)
        answer = connection.getresponse()
        known = {name.lower(): value for name, value in answer.getheaders()}
        self.cookie = known.get("set-cookie", self.cookie).partition(";")[0]
        page = Page(answer.status, known, answer.read().decode())
        connection.close()
        return page

    def open(self, do: str, name: str = "") -> Page:
        return self._ask("GET", "change?" + urllib.parse.urlencode({"do": do, "name": name}))

    def send(self, do: str, **fields: str) -> Page:
        """Open a form, fill it in, send it."""
        form = self.open(do, fields.get("name", ""))
        found = re.search(r'name="secret" value="([^"]+)"', form.source)
        secret = found[1] if found else ""
        return self._ask(
            "POST", "change", urllib.parse.urlencode({"do": do, "secret": secret} | fields)
        )


@pytest.fixture
def writing(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    config = config_for(tmp_path, http="127.0.0.1:0", console_writes=True)
    with EmbeddedBroker(config) as broker:
        yield broker


@pytest.fixture
def browser(writing: EmbeddedBroker) -> Browser:
    assert writing.http_address is not None
    return Browser(writing.http_address)


def topics(broker: EmbeddedBroker) -> set[str]:
    with Admin(broker.address) as admin:
        return {each.name for each in admin.list_topics()}


def test_a_console_only_reads_until_it_is_allowed_to_write(shop: EmbeddedBroker) -> None:
    assert shop.http_address is not None
    browser = Browser(shop.http_address)
    assert browser.open("delete-topic", "orders").status == 403
    answer = browser.send("delete-topic", name="orders", typed="orders", sure="1")
    assert answer.status == 403
    assert "orders" in topics(shop)


def test_change_is_previewed_before_it_is_applied(
    writing: EmbeddedBroker, browser: Browser
) -> None:
    wanted = {"name": "new", "partitions": "3", "replicas": "", "settings": "retention_ms=7d"}
    preview = browser.send("create-topic", **wanted)
    assert preview.status == 200
    assert "Creates the topic new with 3 partitions" in preview.text
    assert "streambus topic create new --partitions 3 --config retention_ms=7d" in preview.text
    assert "new" not in topics(writing)
    done = browser.send("create-topic", **wanted, sure="1")
    assert (done.status, done.headers["location"]) == (303, "topic?name=new")
    assert "new" in topics(writing)
    again = browser.send("create-topic", **wanted)
    assert again.status == 400
    assert "exists" in again.text
    assert "7 days" in browser.send("alter-topic", name="new", settings="retention_ms=7 days").text
    altered = browser.send("alter-topic", name="new", partitions="5", settings="retention_ms=")
    assert "from 3 to 5 partitions, retention_ms back to the default" in altered.text


def test_deletion_requires_typing_the_name(writing: EmbeddedBroker, browser: Browser) -> None:
    browser.send("create-topic", name="gone", sure="1")
    assert "with all its records" in browser.open("delete-topic", "gone").text
    browser._ask("GET", "change?do=delete-topic&name=gone&typed=gone&sure=1")
    assert "gone" in topics(writing)
    wrong = browser.send("delete-topic", name="gone", sure="1", typed="Gone")
    assert "nothing was deleted" in wrong.text
    assert "gone" in topics(writing)
    assert browser.send("delete-topic", name="gone", sure="1", typed="gone").status == 303
    assert "gone" not in topics(writing)


def test_records_are_written_and_groups_are_moved(
    writing: EmbeddedBroker, browser: Browser
) -> None:
    browser.send("create-topic", name="orders", sure="1")
    for value in ("one", HOSTILE, "line\r\nline"):
        assert browser.send("write", name="orders", key="k", value=value, sure="1").status == 303
    with Consumer(writing.address, "orders", group="billing", start="earliest") as consumer:
        read = [next(iter(consumer)).value for _ in range(3)]
        consumer.commit()
    assert read == [b"one", HOSTILE.encode(), b"line\nline"]
    preview = browser.send("reset-group", name="billing", topic="orders", to="start")
    assert " to start in 1 partition of orders" in preview.text
    moved = browser.send("reset-group", name="billing", topic="orders", to="start", sure="1")
    assert moved.status == 303
    with Admin(writing.address) as admin:
        assert admin.describe_group("billing").lag == 3
    assert "is neither start, end" in browser.send(
        "reset-group", name="billing", topic="orders", to="soon"
    ).text  # fmt: skip
    assert browser.send("delete-group", name="billing", typed="billing", sure="1").status == 303
    with Admin(writing.address) as admin:
        assert not admin.list_groups()


def test_cross_site_form_changes_nothing(writing: EmbeddedBroker, browser: Browser) -> None:
    body = {"do": "create-topic", "name": "forged", "sure": "1"}

    def forged(**more: str) -> int:
        return browser._ask("POST", "change", urllib.parse.urlencode(body | more)).status

    assert forged() == 403
    assert forged(secret="") == 403
    browser.open("create-topic")
    assert forged(secret="guessed") == 403
    secret = browser.cookie.partition("=")[2]
    browser.headers = {"Sec-Fetch-Site": "same-site"}
    assert forged(secret=secret) == 403
    browser.headers = {"Host": "rebound.example:9192", "Sec-Fetch-Site": "same-origin"}
    assert forged(secret=secret) == 421
    assert "forged" not in topics(writing)
    browser.headers = {"Sec-Fetch-Site": "same-origin"}
    assert forged(secret=secret) == 303
    assert "forged" in topics(writing)


def test_open_broker_is_read_only_when_called_by_host_name(tmp_path: Path) -> None:
    config = config_for(tmp_path, http="0.0.0.0:0", insecure=True, console_writes=True)
    with EmbeddedBroker(config) as broker:
        browser = Browser(str(broker.http_address).replace("0.0.0.0", "127.0.0.1"))
        browser.headers = {"Host": "broker.example:9192"}
        assert browser.open("create-topic").status == 200
        assert "IP address" in browser.send("create-topic", name="forged", sure="1").text
        assert "forged" not in topics(broker)


def test_change_needs_permission_and_is_audited(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(
        tmp_path / "data", http="127.0.0.1:0", security=certificates.broker(1), console_writes=True
    )
    with EmbeddedBroker(config) as broker:
        assert broker.http_address is not None
        alice = Browser(broker.http_address, certificates.user("alice").context())
        admin = Browser(broker.http_address, certificates.user("admin").context())

        def is_up() -> bool:
            try:
                return admin.open("grant").status == 200
            except OSError:
                return False

        wait_until(is_up)
        refused = alice.send("create-topic", name="mine", sure="1")
        assert refused.status == 403
        assert "streambus grant alice manage mine" in refused.text
        assert admin.send("grant", name="alice", right="manage mine", sure="1").status == 303
        assert alice.send("create-topic", name="mine", sure="1").status == 303
        assert admin.send("revoke", name="alice", right="manage mine", sure="1").status == 303
        deletion = {"name": "mine", "typed": "mine", "sure": "1"}
        assert alice.send("delete-topic", **deletion).status == 400  # it is not there for her
        assert admin.send("write", name="mine", value="x", sure="1").status == 303
        assert admin.send("grant", name="alice", right="read mine", sure="1").status == 303
        assert alice.send("write", name="mine", value="x", sure="1").status == 403
    lines = (
        line for file in sorted((tmp_path / "data" / "audit").glob("*.jsonl"))
        for line in file.read_text().splitlines()
    )  # fmt: skip
    told = [
        (each.get("event"), each.get("who"), each.get("what")) for each in map(json.loads, lines)
    ]
    assert ("change", "user alice", "create_topics") in told
    assert ("refusal", "user alice", "create_topics topic mine") in told
    assert ("console", "user admin", "writes a record to mine[0]") in told
    assert ("console", "user alice", "writes a record to mine[0]") not in told


def test_a_broker_without_an_audit_log_logs_each_change(tmp_path: Path) -> None:
    log = io.StringIO()
    config = config_for(tmp_path, http="127.0.0.1:0", console_writes=True)
    with EmbeddedBroker(config, log_stream=log) as broker:
        browser = Browser(str(broker.http_address))
        assert browser.send("create-topic", name="previewed").status == 200
        assert browser.send("create-topic", name="made", sure="1").status == 303
    [line] = [each for each in log.getvalue().splitlines() if "Creates the topic" in each]
    assert "made" in json.loads(line)["event"]
    assert json.loads(line)["address"] == "127.0.0.1"


def command_of(page: Page) -> str:
    [command] = re.findall(r'<code id="command">(.*?)</code>', page.source, re.DOTALL)
    return html.unescape(command)


@pytest.mark.parametrize("value", ["{\r\n}\r\n", ""])
def test_the_command_for_a_record_writes_the_same_record(
    writing: EmbeddedBroker, browser: Browser, value: str
) -> None:
    browser.send("create-topic", name="t", partitions="1", sure="1")
    run_line(command_of(browser.send("write", name="t", key="k", value=value)), writing.address)
    browser.send("write", name="t", key="k", value=value, sure="1")
    browser.send("write", name="t", value="the end", sure="1")
    with Consumer(writing.address, "t", start="earliest") as consumer:
        by_command, by_page = islice(consumer, 2)
    assert (by_command.key, by_command.value) == (by_page.key, by_page.value)
    assert by_command.headers == by_page.headers


def test_grant_command_is_shell_quoted(browser: Browser) -> None:
    """A shell replaces a bare ``*`` by the names of files; a link may fill in the form."""
    command = command_of(browser.send("grant", name="alice", right="read *"))
    assert command == "streambus grant alice read '*'"
    assert (
        "is not a valid grant" in browser.send("grant", name="alice", right="monitor; reboot").text
    )


def test_a_group_is_moved_in_all_partitions_or_in_none(tmp_path: Path) -> None:
    """A follower still knows a partition's ends, while only its silent leader looks up a time."""
    config = config_for(
        tmp_path / "1", http="127.0.0.1:0", console_writes=True, broker_timeout_ms=60_000
    )
    with EmbeddedBroker(config) as first, Admin(first.address) as admin:
        second = Process(tmp_path / "2", "--node-id", "2", "--join", first.address)
        try:
            wait_until(lambda: len(admin.cluster().brokers) == 2)
            admin.create_topic("t", partitions=2, replication_factor=2)
            with Producer(first.address) as producer:
                for partition in range(2):
                    producer.send("t", b"on both brokers", partition=partition)
            second.popen.send_signal(signal.SIGSTOP)
            browser = Browser(str(first.http_address))
            answer = browser.send("reset-group", name="g", topic="t", to="-1h")
        finally:
            second.end(signal.SIGKILL)
        assert "is unavailable" in answer.text


def test_back_leaves_a_deletion_and_keeps_what_was_typed(
    writing: EmbeddedBroker, browser: Browser
) -> None:
    form = browser.send("create-topic", name="new", partitions="7", sure="1", back="1")
    assert 'name="partitions" value="7"' in form.source
    assert "Preview" in form.text
    assert "new" not in topics(writing)
    browser.send("create-topic", name="new", sure="1")
    assert "topic?name=new" in browser.open("delete-topic", "new").links


def test_a_group_skips_one_record_of_one_partition(
    writing: EmbeddedBroker, browser: Browser
) -> None:
    with Admin(writing.address) as admin, Producer(writing.address) as producer:
        admin.create_topic("t", partitions=2)
        for _ in range(3):
            producer.send("t", b"x", partition=1)

        def move(**fields: str) -> Page:
            return browser.send("reset-group", name="g", topic="t", **fields)

        def offsets() -> list[int | None]:
            return [each.offset for each in admin.describe_group("g").partitions]

        admin.reset_group("g", {TopicPartition("t", 0): 0, TopicPartition("t", 1): 0})
        assert "enter the partition" in move(to="0").text
        assert "has the partitions 0 to 1" in move(partition="2", to="0").text
        for beyond in ("4", "1\u202f000", "1000000000"):  # the last one would also be a time
            assert "t[1] must be from 0 to 3" in move(partition="1", to=beyond, sure="1").text
        preview = move(partition="1", to="1")
        assert " to offset 1 in t[1]" in preview.text
        assert offsets() == [0, 0]
        run_line(f"{command_of(preview)} -y", writing.address)
        assert offsets() == [0, 1]
        assert move(partition="1", to="3", sure="1").status == 303
        assert offsets() == [0, 3]


@pytest.mark.parametrize(
    ("setting", "refusal"),
    [
        ("cleanup_policy=compact", "without a key"),
        ("importing=true", "accepts only imported records"),
        ("schema_validation=known", "names a schema"),
        ("max_message_bytes=1024", "1024"),
    ],
)
def test_a_preview_promises_no_record_that_the_topic_refuses(
    browser: Browser, setting: str, refusal: str
) -> None:
    assert browser.send("create-topic", name="t", settings=setting, sure="1").status == 303
    preview = browser.send("write", name="t", value="x" * 2000)
    assert preview.status == 400
    assert refusal in preview.text


def test_the_copy_of_a_link_is_shown_as_read_only(
    shop: EmbeddedBroker, writing: EmbeddedBroker, browser: Browser
) -> None:
    with Admin(writing.address) as admin:
        admin.create_link("prod", shop.address, topics="empty", groups=[])
        wait_until(admin.list_topics)
    assert "is a read-only copy" in browser.send("write", name="empty", value="x").text
    page = browser._ask("GET", "topic?name=empty").text
    assert "read-only copy, made by the link prod" in page
    assert "Write a record" not in page
    assert "streambus produce" not in page


def test_preview_refuses_a_record_for_the_internal_topic(
    writing: EmbeddedBroker, browser: Browser
) -> None:
    with Admin(writing.address) as admin:
        admin.create_topic("t")
        admin.reset_group("g", {TopicPartition("t", 0): 0})
    preview = browser.send("write", name="__coordination", key="k", value="x")
    assert "is an internal topic" in preview.text
