"""Generate the console screenshots for the documentation: ``hatch run screenshots``.

Starts a broker with invented orders, a working group and a hanging group. Captures its pages with
the Chromium that the tests use, too.
"""

from __future__ import annotations

import json
import math
import tempfile
import threading
import time
from random import Random
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from playwright.sync_api import sync_playwright

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.broker.console.chromium import CHROMIUM, FLAGS
from tests.broker.console.conftest import ConsoleClient
from tools import ROOT

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client import Record

FOLDER = ROOT / "docs" / "pictures"
SEED = 7
WIDTH, HEIGHT = 1280, 720
_PATIENCE_MS = 120_000
_CURVES_S = 600.0
"""The time span of the charts."""
_HANG_S = _CURVES_S - 180
"""At the end, the hanging member counts as stalled, and still has its partitions."""
PICTURES: Mapping[str, tuple[str, dict[str, str], str]] = {
    "console-topic": ("topic", {"name": "orders", "q": "value.status = failed"}, "light"),
    "console-group": ("group", {"name": "shipping"}, "light"),
    "console-overview": ("", {}, "dark"),
    "console-schema": ("schema", {"subject": "payments-value"}, "light"),
    "console-dead-letter": ("topic", {"name": "refunds.dead"}, "light"),
}
"""File → page, its parameters, colour scheme."""


def random_order(random: Random, number: int) -> bytes:
    """Invent an order."""
    items = [
        {"sku": f"A-{random.randrange(1000)}", "count": random.randrange(1, 5)}
        for _ in range(random.randrange(1, 4))
    ]
    thing = {
        "id": number,
        "user": random.choice(("alice", "bob", "carol", "dave")),
        "status": random.choice(("new", "paid", "paid", "sent", "failed")),
        "total": round(random.random() * 300, 2),
        "items": items,
    }
    return json.dumps(thing).encode()


class Shop:
    """Clients that produce and consume orders until stopped."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._write),
            threading.Thread(target=self._read, args=("billing", "billing-worker", math.inf)),
            threading.Thread(target=self._read, args=("shipping", "label-printer", _HANG_S)),
        ]

    def __enter__(self) -> None:
        for each in self._threads:
            each.start()

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for each in self._threads:
            each.join()

    def _write(self) -> None:
        random = Random(SEED)
        number = 20_000
        with Producer(self._address) as producer:
            while not self._over.wait(0.2):
                for _ in range(random.randrange(1, 30)):
                    number += 1
                    producer.submit(
                        "orders", random_order(random, number), key=b"order-%d" % number
                    )
                producer.flush()

    def _read(self, group: str, client: str, hangs_after_s: float) -> None:
        """Consume as a group member, optionally hanging on one record."""
        with Consumer(
            self._address, "orders", group=group, start="earliest", client_id=client
        ) as consumer:
            hang_at_s = time.monotonic() + hangs_after_s
            while not self._over.is_set():
                for _ in consumer.poll(max_records=1, timeout=0.5):
                    if time.monotonic() >= hang_at_s:
                        self._over.wait()
                        return


def _register_schemas(http_address: str) -> None:
    """Register two versions of a subject."""
    fields = [{"name": "order", "type": "long"}, {"name": "cents", "type": "long"}]
    for more in ([], [{"name": "currency", "type": "string", "default": "EUR"}]):
        schema = {"type": "record", "name": "Payment", "fields": fields + more}
        ConsoleClient(http_address).register_schema("payments-value", schema)


def _fail_refunds(admin: Admin, address: str) -> None:
    """Run a worker whose records all become dead letters."""
    orders = range(19_000, 19_600, 97)
    for name in ("refunds", "refunds.dead"):
        admin.create_topic(name, partitions=1)
    with Producer(address) as producer:
        for number in orders:
            producer.send("refunds", b'{"order": %d}' % number, key=b"order-%d" % number)

    def refund(record: Record) -> None:
        if record.offset == len(orders) - 1:
            consumer.stop()
        raise TimeoutError("the payment provider did not respond")

    with Consumer(address, "refunds", group="payouts", start="earliest") as consumer:
        consumer.run(refund, dead_letters="refunds.dead")


def main() -> int:
    """Write the screenshots; return an exit code."""
    if not CHROMIUM:
        print("Chromium is not installed: apt-get install chromium")
        return 1
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="streambus-pictures-") as folder:
        config = BrokerConfig(
            data_dir=folder,
            listen="127.0.0.1:0",
            http="127.0.0.1:0",
            console_name="shop",
            console_writes=True,
        )
        with EmbeddedBroker(config) as broker, Admin(broker.address) as admin:
            for name, partitions in (("orders", 6), ("payments", 3), ("customers", 3)):
                admin.create_topic(name, partitions=partitions)
            _register_schemas(str(broker.http_address))
            _fail_refunds(admin, broker.address)
            with Shop(broker.address):
                time.sleep(_CURVES_S)
                _capture(f"http://{broker.http_address}/console/")
    return 0


def _capture(console: str) -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        for name, (path, query, scheme) in PICTURES.items():
            context = browser.new_context(
                viewport={"width": WIDTH, "height": HEIGHT},
                color_scheme=scheme,  # type: ignore[arg-type]  # a valid literal
            )
            context.set_default_timeout(_PATIENCE_MS)
            page = context.new_page()
            page.goto(f"{console}{path}?{urlencode(query)}")
            if path == "topic":
                page.keyboard.press("j")
                page.keyboard.press("Enter")
                page.wait_for_selector("#record h2")
            if not path:
                page.wait_for_selector(".curve canvas")
            page.screenshot(path=FOLDER / f"{name}.png")
            print(FOLDER / f"{name}.png")
            context.close()
        browser.close()


if __name__ == "__main__":
    raise SystemExit(main())
