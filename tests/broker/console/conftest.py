"""A broker with sample data, shared by the read-only tests of this folder."""

from __future__ import annotations

import json
import re
import urllib.error
import urllib.parse
import urllib.request
from base64 import b64encode
from html.parser import HTMLParser
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.broker.conftest import config_for

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterator

HOSTILE = '"><img src=x onerror=alert(1)><script>alert(2)</script>'
LONG_NAME = "a-name." * 35


class Page(HTMLParser):
    """A page as seen by a browser without JavaScript."""

    def __init__(self, status: int, headers: dict[str, str], text: str) -> None:
        super().__init__()
        self.status = status
        self.headers = headers
        self.source = text
        self.links: list[str] = []
        self.files: list[str] = []
        self.tags: list[str] = []
        self.attributes: set[str] = set()
        self._texts: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        known = dict(attrs)
        self.tags.append(tag)
        self.attributes |= known.keys()
        if tag == "a":
            self.links.append(str(known["href"]))
        for name in ("src", "href"):
            if tag in ("script", "link") and known.get(name):
                self.files.append(str(known[name]))

    def handle_data(self, data: str) -> None:
        self._texts.append(data)

    @property
    def text(self) -> str:
        """The text content."""
        return re.sub(r"\s+", " ", " ".join(self._texts))


class ConsoleClient:
    """The console of a broker, as one caller sees it."""

    def __init__(
        self, address: str, context: ssl.SSLContext | None = None, login: str = ""
    ) -> None:
        self.root = f"http{'s' if context else ''}://{address}/console/"
        self._context = context
        self._headers = {"Authorization": f"Basic {b64encode(login.encode()).decode()}"}
        if not login:
            self._headers = {}

    def url(self, path: str, **query: object) -> str:
        return self.root + path + ("?" + urllib.parse.urlencode(query) if query else "")

    def register_schema(self, subject: str, schema: object, **more: object) -> int:
        """Register a schema through the REST API; return its id."""
        path = f"subjects/{urllib.parse.quote(subject, safe='')}/versions"
        body = json.dumps({"schema": json.dumps(schema), **more}).encode()
        headers = {"Content-Type": "application/vnd.schemaregistry.v1+json", **self._headers}
        request = urllib.request.Request(self.root.removesuffix("console/") + path, body, headers)
        with urllib.request.urlopen(request, timeout=60, context=self._context) as answer:
            return int(json.load(answer)["id"])

    def get(self, path: str, **query: object) -> Page:
        request = urllib.request.Request(self.url(path, **query), headers=self._headers)
        try:
            with urllib.request.urlopen(request, timeout=60, context=self._context) as answer:
                return Page(answer.status, dict(answer.headers), answer.read().decode())
        except urllib.error.HTTPError as error:
            with error:
                return Page(error.code, dict(error.headers), error.read().decode())


@pytest.fixture(scope="session")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedBroker]:
    config = config_for(
        tmp_path_factory.mktemp("shop"), http="127.0.0.1:0", console_name="shop-production"
    )
    with EmbeddedBroker(config) as broker:
        with Admin(broker.address) as admin:
            for name in ("empty", "odd", LONG_NAME):
                admin.create_topic(name, partitions=1)
            admin.create_topic("orders", partitions=3, config={"retention_ms": -1})
            admin.create_topic("big", partitions=1, config={"max_message_bytes": 10_485_760})
        with Producer(broker.address) as producer:
            for number in range(120):
                order = {
                    "id": number,
                    "user": "alice" if number % 10 else "bob",
                    "items": [{"a": 1}],
                }
                producer.submit(
                    "orders",
                    json.dumps(order).encode(),
                    key=b"order-%d" % number,
                    partition=number % 3,
                    headers=[("trace", b"4bf92f")],
                    timestamp_ms=1_797_528_600_000 + number,
                )
            producer.submit(
                "odd", HOSTILE.encode(), key=HOSTILE.encode(), headers=[(HOSTILE, b"x")]
            )
            producer.submit("odd", json.dumps({HOSTILE: HOSTILE}).encode())
            producer.submit("odd", None, key=b"deleted", headers=[("\u202egnp.exe", b"x")])
            producer.submit("odd", bytes(range(256)))
            producer.submit("big", json.dumps({"blob": "x" * 5_000_000}).encode())
            producer.flush()
        with Consumer(
            broker.address, topics=["orders"], group="billing", start="earliest", client_id=HOSTILE
        ) as consumer:
            for count, _ in enumerate(consumer, 1):
                if count == 50:
                    break
            consumer.commit()
        yield broker


@pytest.fixture(scope="session")
def site(shop: EmbeddedBroker) -> ConsoleClient:
    assert shop.http_address is not None
    return ConsoleClient(shop.http_address)
