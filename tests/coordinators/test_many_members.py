"""Many members at once, and a coordinator that did not run for a while."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import anyio

from streambus_broker import EmbeddedBroker
from streambus_broker.testing import SimulatedCluster
from streambus_client import Admin, AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_protocol import DescribeGroupsRequest, GroupHeartbeatResponse
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.coordinators.test_claims import beat

if TYPE_CHECKING:
    from pathlib import Path


def test_joining_costs_the_same_in_a_large_group(tmp_path: Path) -> None:
    def join(client: RawClient, group: str, members: int) -> float:
        """CPU seconds until every member has a response."""
        began = time.process_time()
        for number in range(members):
            client.send(beat(f"{group}-{number}")._replace(group=group, wait_max_ms=50))
        for _ in range(members):
            assert isinstance(client.receive(), GroupHeartbeatResponse)
        return time.process_time() - began

    with EmbeddedBroker(config_for(tmp_path)) as broker, RawClient(broker.address) as client:
        client.create_topic("t", partitions=10)
        with Admin(broker.address) as admin:
            admin.reset_group("first", {})  # has the coordinators' log made
        client.call(DescribeGroupsRequest(None, details=False))  # and read
        join(client, "first", 50)
        ratios = []
        while len(ratios) < 6 and min(ratios, default=30) >= 30:  # other load disturbs a round
            small = min(join(client, f"small-{len(ratios)}-{each}", 200) for each in range(3))
            ratios.append(join(client, f"large-{len(ratios)}", 2000) / small)
    assert min(ratios) < 30, f"ten times the members took {min(ratios):.0f} times as long"


def test_stalled_broker_expires_no_member() -> None:
    cluster = SimulatedCluster(brokers=1, seed=3)
    handled: list[int] = []
    ids: set[str] = set()

    async def work() -> None:
        async with AsyncConsumer(
            cluster.address, "t", group="g", start="earliest", random=cluster.random
        ) as consumer:
            while True:
                handled.extend(int(record.value or b"") for record in await consumer.poll())

    async def program() -> None:
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
            anyio.create_task_group() as tasks,
        ):
            await admin.create_topic("t", partitions=2)
            for _ in range(2):
                tasks.start_soon(work)
            for number in range(20):
                if number == 10:
                    cluster.pause(1)
                    await anyio.sleep(25)
                    cluster.resume(1)
                await producer.send("t", b"%d" % number, partition=number % 2)
                await anyio.sleep(1)
                ids.update(each.member_id for each in (await admin.describe_group("g")).members)
            tasks.cancel_scope.cancel()

    cluster.run(program)
    assert sorted(handled) == list(range(20))
    assert len(ids) == 2, f"members were excluded: {ids}"
