"""A coordinator's memory grew with clients that were long gone.

It kept each expelled member's pending heartbeat while the connection was open. It also kept an
abort for a week even if the producer had requested it: one entry per short-lived producer.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

from streambus_broker import EmbeddedBroker, broker
from streambus_broker.coordinators.group import sessions
from streambus_broker.coordinators.txn import state
from streambus_client import Admin, AsyncAdmin, AsyncProducer
from tests.broker.raw import RawClient
from tests.cluster.calm import ScriptedCluster
from tests.coordinators.test_claims import beat
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    import pytest


def test_expelled_member_leaves_no_pending_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "DEFAULT_TIMEOUTS", sessions.MemberTimeouts(session_s=0.1))
    joining = beat("m")._replace(wait_max_ms=0)
    with EmbeddedBroker() as embedded, RawClient(embedded.address) as client:
        with Admin(embedded.address) as admin:
            admin.create_topic("t")
            admin.reset_group("first", {})  # has the coordination log made
        wait_until(lambda: not client.call(joining).error, "a coordinator")
        assert embedded.broker is not None
        coordinator = embedded.broker.coordinators.latest_for_group(joining.group)
        assert coordinator is not None
        wait_until(lambda: not coordinator._heartbeats.find(joining.group, "m"), "its line's end")


def test_producer_requested_abort_expires_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(broker, "EXPIRE_S", 0.5)
    monkeypatch.setattr(state, "KEEP_MS", 1000)
    cluster = ScriptedCluster(3)
    address = cluster.hosts.bootstrap

    def remembered() -> int:
        return sum(
            len(coordinator.shard.transactions.by_id)
            for host in cluster.hosts.all
            for coordinator in (host.broker.coordinators._serving() if host.broker else ())
        )

    async def script() -> None:
        await cluster.ready()
        async with AsyncAdmin(address, random=Random(1)) as admin:
            await admin.create_topic("t", partitions=1)
        async with AsyncProducer(address, batch_bytes_max=200, random=Random(2)) as producer:
            with suppress(LookupError):
                async with producer.transaction() as transaction:
                    await transaction.send("t", bytes(300))  # a full batch leaves
                    await cluster.until(remembered, "its first record")
                    await asyncio.sleep(0.1)
                    raise LookupError
        await cluster.until(lambda: not remembered(), "the forgetting", within_s=4.0)

    cluster.run(script)
