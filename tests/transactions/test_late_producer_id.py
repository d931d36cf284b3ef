"""A background task requested an id for a transaction that was aborted meanwhile.

The late response gave a second id to the transaction that was open by then. Its commit was
reported, but the records under the first id were never committed.
"""

from __future__ import annotations

import time

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_client._network.operations import Call
from tests.client.producer.test_transactions import values
from tests.support.waiting import wait_until


def test_a_transaction_keeps_its_id_when_an_earlier_request_is_answered() -> None:
    with EmbeddedBroker() as bus, Producer(bus.address, batch_bytes_max=100) as producer:
        with Admin(bus.address) as admin:
            admin.create_topic("t")
        with producer.transaction() as transaction:
            client = transaction._client
            asking = client._core.get_sequencer(time.monotonic() + 60, 0.0)
            request = next(asking)  # as the background does for a full batch
            assert isinstance(request, Call)
            late = client._pool.call(request)
        with producer.transaction() as transaction:
            transaction.send("t", bytes(200))  # a full batch leaves
            wait_until(lambda: values(bus.address, "t", "uncommitted"))
            with client._lock, pytest.raises(StopIteration):
                asking.send(late)
        assert transaction.committed
        wait_until(lambda: values(bus.address, "t") == [bytes(200)])
