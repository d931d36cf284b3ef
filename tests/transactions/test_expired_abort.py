"""A program paused for hours within a transaction, which was aborted and then forgotten.

Its next batch opened the transaction again, and the commit counted for the later records alone.
"""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from streambus_broker import broker
from streambus_broker.coordinators.txn import state
from streambus_broker.coordinators.txn.outcome_expiry import OutcomeExpiry
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_client._producer import transactions as _transactions
from streambus_client.errors import TransactionAbortedError
from tests.cluster.calm import ScriptedCluster
from tests.support.slices import full_only


@pytest.mark.parametrize(
    ("pause", "partition"),
    [
        ("for hours", 1),
        ("for weeks", 1),
        ("for weeks, suspended", 1),
        ("unnoticed", 0),
        pytest.param("unnoticed", 1, marks=full_only),
    ],
)
def test_a_transaction_that_has_paused_is_not_committed(
    pause: str, partition: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker, "EXPIRE_S", 0.5)
    monkeypatch.setattr(state, "KEEP_MS", 1000)
    if pause != "for hours":
        monkeypatch.setattr(state, "KEEP_ABORTED_MS", 1000)
    if pause == "for weeks":
        monkeypatch.setattr(_transactions, "AGE_S_MAX", 9.0)
    cluster = ScriptedCluster(3)
    address = cluster.hosts.bootstrap
    clock = {"now_ms": 1_700_000_000_000}

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(
                address, batch_bytes_max=200, random=Random(2), now_ms=lambda: clock["now_ms"]
            ) as producer,
        ):
            await admin.create_topic("t", partitions=2)
            with pytest.raises(TransactionAbortedError):
                async with producer.transaction() as transaction:
                    await transaction.send("t", bytes(300), partition=0)  # a full batch leaves
                    await asyncio.sleep(12)  # it is aborted after 8 s
                    if pause == "for weeks, suspended":  # the monotonic clock misses that time
                        clock["now_ms"] += 14 * 86_400_000
                    await transaction.send("t", bytes(150), partition=partition)

    cluster.run(script)


def test_clock_jump_expires_no_outcome(monkeypatch):
    monkeypatch.setattr(broker, "EXPIRE_S", 0.5)
    cluster = ScriptedCluster(3)

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(cluster.hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(
                cluster.hosts.bootstrap, batch_bytes_max=200, random=Random(2)
            ) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            with pytest.raises(TransactionAbortedError):
                async with producer.transaction() as transaction:
                    await transaction.send("t", bytes(300))
                    await asyncio.sleep(2)
                    [found] = await admin.list_transactions()
                    await admin.abort_transaction(found.transaction_id)
                    for host in cluster.hosts.all:
                        host.set_clock(40 * 86_400_000)
                    await asyncio.sleep(5)
                    described = await admin.describe_transaction(found.transaction_id)
            assert described.state == "aborted"

    cluster.run(script)


def test_abort_is_kept_for_a_week_of_running_time_across_failovers():
    known, hours = state.Transactions(), 0
    for entry in state.abort(known, 7, now_ms=0):
        known.apply(entry)
    while known.by_id and hours < 1000:
        expiry = OutcomeExpiry()
        for now_s in (0, 3600):
            for entry in expiry.advance(known, now_s):
                known.apply(entry)
        hours += 1
    assert hours == 7 * 24


def test_outcome_expires_at_a_broker_that_restarts_every_ten_minutes():
    known, runs = state.Transactions(), 0
    for entry in state.end(known, 7, now_ms=0, commit=True, wrote=False):
        known.apply(entry)
    while known.by_id and runs < 100:
        expiry = OutcomeExpiry()
        for now_s in range(0, 601, 60):
            for entry in expiry.advance(known, now_s):
                known.apply(entry)
        runs += 1
    assert 6 <= runs <= 12
