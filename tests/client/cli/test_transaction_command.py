"""``streambus transaction`` and transaction metrics."""

from __future__ import annotations

import json
import urllib.request
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_client.errors import TransactionAbortedError, TransactionNotFoundError
from tests.broker.conftest import config_for
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from pathlib import Path


def test_operators_find_and_abort_open_transactions(tmp_path: Path) -> None:
    with (
        EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker,
        Admin(broker.address) as admin,
        Producer(broker.address, batch_bytes_max=100) as producer,
    ):
        admin.create_topic("orders")
        with pytest.raises(TransactionAbortedError), producer.transaction() as transaction:
            transaction.send("orders", bytes(200))
            while not admin.list_transactions():
                pass
            listed = streambus("transaction", "list", "-o", "json", address=broker.address)
            (found,) = json.loads(listed.stdout)
            number = str(found["transaction"])
            assert (found["state"], found["partitions"]) == ("open", ["orders[0]"])
            page = f"http://{broker.http_address}/metrics"
            with urllib.request.urlopen(page, timeout=60) as answer:
                assert b'streambus_transactions{state="open"} 1.0\n' in answer.read()
            done = streambus("transaction", "abort", number, "--yes", address=broker.address)
            assert done.returncode == 0, done.stderr
        shown = streambus("transaction", "describe", number, "-o", "json", address=broker.address)
        assert json.loads(shown.stdout)["state"] == "aborted"
        again = streambus("transaction", "abort", number, "--yes", address=broker.address)
        assert b"aborted already" in again.stderr
        with pytest.raises(TransactionNotFoundError):
            admin.describe_transaction(5)
        unknown = streambus("transaction", "describe", "5", address=broker.address)
        assert unknown.returncode == 5
