"""A failure was noted by a callback, which ran after `flush` had been woken.

So `flush` could return as if all records were written. A transaction was then committed without
the refused record. An exception from a signal handler within that callback had the same effect.
"""

from __future__ import annotations

import gc
import threading
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_client.errors import RecordTooLargeError
from tests.client.interrupting import interrupted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import Transaction

TOO_LARGE = bytes(3_000)


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with EmbeddedBroker() as embedded:
        with Admin(embedded.address) as admin:
            admin.create_topic("t", partitions=2, config={"max_message_bytes": "2000"})
        yield embedded.address


def test_flush_raises_while_a_callback_of_another_record_still_runs(address: str) -> None:
    flushed = threading.Event()
    with Producer(address, linger_ms=60_000) as producer:
        written = producer.submit("t", b"fits", partition=0)
        written.add_done_callback(lambda _: flushed.wait(60))
        producer.submit("t", TOO_LARGE, partition=1)
        try:
            with pytest.raises(RecordTooLargeError):
                producer.flush()
        finally:
            flushed.set()


def test_flush_raises_after_many_failures_that_the_program_has_seen(address: str) -> None:
    with Producer(address, batch_bytes_max=1_000) as producer:
        futures = [producer.submit("t", TOO_LARGE, partition=0) for _ in range(100)]
        producer.send("t", b"behind them", partition=0)
        assert all(future.exception() for future in futures)
        producer.submit("t", TOO_LARGE)
        with pytest.raises(RecordTooLargeError):
            producer.flush()


@pytest.fixture
def no_garbage_collection():
    """A waiting program collects nothing, so a connection in a cycle would exhaust the pool."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_garbage_collection")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_no_exception_lets_a_transaction_commit_without_a_refused_record(address: str) -> None:
    def end(transaction: Transaction) -> None:
        with suppress(RecordTooLargeError):
            transaction.__exit__(None, None, None)

    with Producer(address) as producer:
        with producer.transaction() as transaction:  # the later ones have their ids at once
            transaction.send("t", b"fits")
        for step in count(1):
            transaction = producer.transaction().__enter__()
            transaction.send("t", b"fits", partition=0)
            transaction.send("t", TOO_LARGE, partition=1)
            place = interrupted(partial(end, transaction), step)
            assert not transaction.committed, place
            if place is None:
                break
    assert step > 200
