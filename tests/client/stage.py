"""A broker with one topic and one group, for tests of a member at a chosen moment."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import anyio
import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.client.both import ClientFactory, maybe_await, run_on

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_client import Record

WAIT_S_MAX = 30.0
both = pytest.mark.parametrize("shell", ["blocking", "asyncio"])


class GroupHarness(ExitStack):
    """The topic "t" with the given number of records per partition, and the group "g"."""

    def __init__(self, partitions: int = 1, records: int = 10) -> None:
        super().__init__()
        self.address = self.enter_context(EmbeddedBroker()).address
        self.admin = self.enter_context(Admin(self.address))
        self.producer = self.enter_context(Producer(self.address))
        self.admin.create_topic("t", partitions=partitions)
        for partition in range(partitions):
            for number in range(records):
                self.producer.submit("t", b"%d" % number, partition=partition)
        self.producer.flush()

    def member(self, kind: Callable[..., Any] = Consumer, **options: Any) -> Any:
        """A member of the group, not yet joined."""
        return kind(self.address, "t", group="g", **{"start": "earliest", **options})

    def idle_member(self) -> None:
        """Let another member join; it reads nothing."""
        self.enter_context(self.member()).poll(timeout=0)

    def run(self, shell: str, scenario: Callable[[Any], Awaitable[None]], **options: Any) -> None:
        """Run a scenario with one member."""

        async def with_member(clients: ClientFactory) -> None:
            with anyio.fail_after(WAIT_S_MAX):
                async with self.member(clients.consumer, **options) as consumer:
                    await scenario(consumer)

        run_on(shell, with_member)

    def committed(self) -> dict[int, int]:
        """The group's offsets by partition; 0 for none."""
        with self.member() as consumer:
            return {where.partition: max(at, 0) for where, at in consumer.committed().items()}


async def take(consumer: Any, count: int) -> list[Record]:
    """Poll exactly the given number of records."""
    found: list[Record] = []
    while len(found) < count:
        found += await maybe_await(consumer.poll(count - len(found)))
        await anyio.sleep(0)
    return found


async def until(holds: Callable[[], object]) -> None:
    """Wait for a condition; the scenario's time limit ends the wait."""
    while not holds():
        await anyio.sleep(0.01)
