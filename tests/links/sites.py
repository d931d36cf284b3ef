"""Two simulated clusters in one network, and what the tests of links do with them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import TYPE_CHECKING, Any

from streambus_broker.log.transactions import is_marker
from streambus_broker.testing import SimulatedCluster
from streambus_client import (
    AsyncAdmin,
    AsyncImporter,
    AsyncProducer,
    AsyncTransaction,
    LinkStatus,
    LinkTopic,
    TopicPartition,
)
from streambus_client.errors import GroupNotFoundError
from streambus_protocol import BatchFlags, decode_columns, iterate_batches

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

LINK, TOPIC = "prod", "orders"
COMPACTED = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}
WAIT_S_MAX = 60
Records = dict[tuple[int, int], tuple[int, bytes | None, bytes | None]]
"""(partition, offset) → (timestamp, key, value)."""


class AbortError(Exception):
    """Raised inside a transaction to abort it."""


async def send_now(transaction: AsyncTransaction, value: bytes, partition: int = 0) -> None:
    """Put a record into the log while its transaction is open; producers hold small ones back."""
    await transaction.send(TOPIC, value, partition=partition)
    await transaction._client._flush(None)


async def committed_records(admin: AsyncAdmin, importer: AsyncImporter, topic: str) -> Records:
    """All that a reader of committed records gets."""
    found: Records = {}
    for ends in await admin.offsets(topic):
        where, offset = TopicPartition(topic, ends.partition), ends.earliest
        while (piece := await importer.read(where, offset)).next_offset > offset:
            offset = piece.next_offset
            for header, batch in iterate_batches(piece.batches):
                if not header.flags & BatchFlags.CONTROL:
                    one = decode_columns(batch)
                    keys = one.keys or [None] * header.record_count
                    rows = zip(one.timestamps_ms, keys, one.values, strict=True)
                    places = ((ends.partition, each) for each in one.offsets)
                    found.update(zip(places, rows, strict=True))
    return found


class Site(SimulatedCluster):
    """A cluster with its clients, which are open inside `connected`."""

    admin: AsyncAdmin
    producer: AsyncProducer
    importer: AsyncImporter

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        async with (
            AsyncAdmin(self.address, random=self.random) as self.admin,
            AsyncProducer(self.address, acks="all", random=self.random) as self.producer,
            AsyncImporter(self.address, random=self.random) as self.importer,
        ):
            yield
        for machine in self.machines.values():
            assert machine.broker is None or not machine.broker.node.server.unexpected_errors

    async def write(self, *values: bytes | None, key: bytes = b"k", topic: str = TOPIC) -> None:
        for value in values:
            await self.producer.send(topic, value, key=key, partition=0)

    @contextlib.asynccontextmanager
    async def aborted(self, value: bytes) -> AsyncIterator[None]:
        """Keep a transaction with one record open, and abort it at the end."""
        with contextlib.suppress(AbortError):
            async with self.producer.transaction() as transaction:
                await send_now(transaction, value)
                yield
                raise AbortError

    async def records(self, topic: str = TOPIC) -> Records:
        return await committed_records(self.admin, self.importer, topic)

    async def values(self, topic: str = TOPIC) -> list[bytes | None]:
        return [value for _, _, value in (await self.records(topic)).values()]

    def transactions_in_log(self) -> set[int]:
        """Transactions with records and no marker: a rebuilt replica would wait for them."""
        found: set[int] = set()
        for machine in self.machines.values():
            assert machine.broker is not None
            node = machine.broker.node
            for log in node.logs.values():
                headers = list(node.store.headers(log, 0, log.next_offset))
                begun = {one.producer_id for one in headers if one.flags & BatchFlags.TRANSACTIONAL}
                found |= begun - {one.producer_id for one in headers if is_marker(one)}
        return found

    async def commit(self, group: str, offset: int) -> None:
        await self.admin.reset_group(group, {TopicPartition(TOPIC, 0): offset})

    async def offset(self, group: str) -> int | None:
        try:
            return (await self.admin.describe_group(group)).partitions[0].offset
        except GroupNotFoundError:
            return None

    async def until(self, holds: Callable[[LinkStatus], object]) -> LinkStatus:
        ends_s = self.now_s + WAIT_S_MAX
        while not holds(status := await self.admin.link_status(LINK)):
            assert self.now_s < ends_s, f"seed {self.seed}: {status}"
            await asyncio.sleep(0.25)
        return status

    async def caught_up(self) -> LinkStatus:
        await asyncio.sleep(1.5)  # a round, in which the link notices new topics
        status = await self.admin.wait_for_link(LINK, timeout=WAIT_S_MAX)
        assert not status.problems, f"seed {self.seed}"
        return status

    def truncated_values(self, topic: LinkTopic) -> list[bytes]:
        """The records in the files of a reversal."""
        values = self.saved_values(topic.cut_files)
        assert len(values) == topic.cut_records
        return values

    def saved_values(self, files: tuple[str, ...]) -> list[bytes]:
        lines: list[bytes] = []
        for place in files:
            broker, _, path = place.removeprefix("broker ").partition(": ")
            with contextlib.closing(self.machines[int(broker)].disk.open_read(path)) as file:
                lines += file.read(0, file.size()).splitlines()
        return [json.loads(line)["value"].encode() for line in lines]

    async def disconnect(self, other: Site) -> None:
        """Let nothing pass between two sites, until `heal`; no fetch waits afterwards."""
        for one in self.machines.values():
            for another in other.machines.values():
                self.simulation.network.partition(one.name, another.name)
        await asyncio.sleep(1)

    async def power_cut(self) -> None:
        for machine in self.machines.values():
            machine.kill(power_loss=True, mode="drop")
        for node_id in self.machines:
            self.start(node_id)
        await self.ready()


async def create_linked_topic(east: Site, west: Site, *values: bytes, **config: Any) -> None:
    """Have the west copy a topic of one partition with these records."""
    await east.admin.create_topic(TOPIC, partitions=1, config=config)
    await east.write(*values)
    await west.admin.create_link(LINK, east.address)
    await west.caught_up()


def two_sites(
    east_brokers: int = 1, west_brokers: int = 1
) -> Callable[[Callable[[Site, Site], Awaitable[None]]], Callable[[], None]]:
    """Make a test of a story about two sites; it runs under virtual time."""

    def decorate(story: Callable[[Site, Site], Awaitable[None]]) -> Callable[[], None]:
        def test() -> None:
            east = Site(0, brokers=east_brokers, retention_check_ms=500)
            west = Site(brokers=west_brokers, beside=east, retention_check_ms=500)

            async def program() -> None:
                async with east.connected(), west.connected():
                    await story(east, west)

            east.run(program, limit_s=600)

        return test

    return decorate
