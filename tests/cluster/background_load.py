"""Load on a cluster whose brokers are replaced under it: no send may fail, no record be lost."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Self

from streambus_client import Consumer, Producer, Security
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from types import TracebackType

TOPIC = "t"
WAIT_S_MAX = 60.0


class Load(threading.Thread):
    """Sends to one partition, one record after the other; each must be acknowledged."""

    def __init__(
        self, servers: str, partition: int, security: Security | None, pause_s: float
    ) -> None:
        super().__init__(daemon=True)
        self.sent = 0
        self.failures: list[Exception] = []
        self.enough = threading.Event()
        self._servers, self._partition = servers, partition
        self._security, self._pause_s = security, pause_s

    def run(self) -> None:
        with Producer(self._servers, acks="all", security=self._security) as producer:
            while not self.enough.wait(self._pause_s):
                try:
                    producer.send(TOPIC, b"%d" % self.sent, partition=self._partition)
                except Exception as error:  # noqa: BLE001 - any exception is a test failure
                    self.failures.append(error)
                    return
                self.sent += 1


class Loads:
    """One `Load` for each partition, from entering to leaving.

    Args:
        servers: Where the brokers are.
        partitions: How many partitions the topic has.
        security: How the clients log in.
        pause_s: Time between two records of a partition.
    """

    def __init__(
        self,
        servers: str,
        partitions: int,
        security: Security | None = None,
        pause_s: float = 0.005,
    ) -> None:
        self._servers, self._security = servers, security
        self._loads = [Load(servers, number, security, pause_s) for number in range(partitions)]

    def __enter__(self) -> Self:
        for load in self._loads:
            load.start()
        self.wait_for_progress()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for load in self._loads:
            load.enough.set()
        for load in self._loads:
            load.join(WAIT_S_MAX)

    def wait_for_progress(self) -> None:
        """Wait until every partition has taken another record, or a send has failed."""
        before = [load.sent for load in self._loads]
        wait_until(
            lambda: (
                any(load.failures for load in self._loads)
                or all(load.sent > count for load, count in zip(self._loads, before, strict=True))
            ),
            "every partition takes records",
            WAIT_S_MAX,
        )

    def check(self) -> None:
        """After leaving: see that nothing failed, and that each record is there once, in order."""
        for load in self._loads:
            assert not load.is_alive()
            assert load.failures == []
            assert load.sent > 10
        found: dict[int, list[bytes]] = {number: [] for number in range(len(self._loads))}
        with Consumer(self._servers, TOPIC, start="earliest", security=self._security) as consumer:
            for batch in consumer.batches(timeout=10):
                found[batch.partition] += [value or b"" for value in batch.values]
                if sum(map(len, found.values())) >= sum(load.sent for load in self._loads):
                    break
        for number, load in enumerate(self._loads):
            assert found[number] == [b"%d" % each for each in range(load.sent)]
