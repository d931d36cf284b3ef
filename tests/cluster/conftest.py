"""Clusters of embedded brokers on real sockets, each broker in a thread of its own."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

from streambus_broker.config.broker import BrokerConfig
from streambus_broker.embedded import EmbeddedBroker
from tests.broker.conftest import NO_RETENTION_RUN_MS
from tests.support.barrier import metadata_barrier
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from streambus_broker.broker import Broker
    from streambus_broker.controller.records import TopicRecord


class Cluster:
    """Brokers by node id."""

    def __init__(self, path: Path, ports: list[int]) -> None:
        self.path = path
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.bootstrap = ",".join(self.addresses)
        self.voters = ",".join(f"{i}@{address}" for i, address in enumerate(self.addresses, 1))
        self.brokers: dict[int, EmbeddedBroker] = {}

    def config(self, node_id: int, **changes: object) -> BrokerConfig:
        """The configuration of one of the first voters."""
        settings: dict[str, object] = {
            "data_dir": str(self.path / str(node_id)), "http": "off", "node_id": node_id,
            "listen": self.addresses[node_id - 1], "voters": self.voters,
            "broker_timeout_ms": 4000, "leader_balance_ms": 1000,
            "retention_check_ms": NO_RETENTION_RUN_MS, **changes,
        }  # fmt: skip
        return BrokerConfig(**settings)  # type: ignore[arg-type]  # by name

    def start(self, node_id: int, config: BrokerConfig | None = None) -> EmbeddedBroker:
        """Start a broker."""
        broker = EmbeddedBroker(config or self.config(node_id))
        broker.start()
        self.brokers[node_id] = broker
        return broker

    def stop(self, node_id: int) -> None:
        """Stop a broker in good order."""
        self.brokers.pop(node_id).stop()

    def stop_all(self) -> None:
        """Stop all brokers at once."""
        brokers = list(self.brokers.values())
        self.brokers.clear()
        with ThreadPoolExecutor(max(1, len(brokers))) as pool:
            list(pool.map(EmbeddedBroker.stop, brokers))

    def broker(self, node_id: int) -> Broker:
        """A running broker's inside."""
        inside = self.brokers[node_id].broker
        assert inside is not None
        return inside

    def wait_ready(self) -> None:
        """Wait until every running broker is ready, and knows of the others."""
        for node_id in self.brokers:
            self._wait_ready(node_id)
        self.barrier()

    def barrier(self) -> None:
        """Wait until every running broker has acted on all committed metadata."""
        metadata_barrier(*self.brokers.values())

    def _wait_ready(self, node_id: int) -> None:
        broker = self.broker(node_id)
        wait_until(lambda: broker.health().ready, f"broker {node_id} ready")

    def topic(self, name: str) -> TopicRecord:
        """A topic, after the barrier."""
        self.barrier()
        return self.broker(min(self.brokers)).node.state.topics[name]

    def record(self, topic: str, partition: int = 0) -> tuple[int, tuple[int, ...]]:
        """Leader and in-sync set of a partition, after the barrier."""
        found = self.topic(topic).partitions[partition]
        return found.leader, found.in_sync


def wait_for_failure(
    cluster: Cluster, node_id: int, config: BrokerConfig | None = None
) -> Exception:
    """Start a broker that should fail, and return its error."""
    broker = EmbeddedBroker(config or cluster.config(node_id))
    broker.start()
    inside = broker.broker
    assert inside is not None
    try:
        wait_until(inside.failed.is_set, "the broker ended")
    finally:
        broker.stop()
    assert inside.failure is not None
    return inside.failure


@contextmanager
def running_cluster(path: Path, count: int = 3, **changes: object) -> Iterator[Cluster]:
    """A cluster that is ready, and is stopped at the end.

    Each broker knows all others. Otherwise it would see the cluster grow, and disconnect its Kafka
    clients.
    """
    cluster = Cluster(path, free_ports(count))
    try:
        for node_id in range(1, count + 1):
            cluster.start(node_id, cluster.config(node_id, **changes))
        cluster.wait_ready()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three brokers."""
    with running_cluster(tmp_path) as running:
        yield running
