"""Loads the Kafka code on first use, and takes over Kafka clients from the shared ports.

The import takes a few tenths of a second, so it runs in the worker thread while heartbeats and
other clients are served. This module imports nothing else of its package until then.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.imports import import_serially
from streambus_broker.network.calls import run_in_thread

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.jobs import Jobs
    from streambus_broker.network.connection import Connection
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.pipeline import Pipeline
    from streambus_broker.requests.produce import ProduceApi
    from streambus_broker.requests.queues import QueuesApi


class KafkaFrontend:
    """Creates the connections of Kafka clients, and the state that they share."""

    def __init__(
        self,
        node: Node,
        pipeline: Pipeline,
        coordinators: CoordinatorService,
        queues: QueuesApi,
        *,
        produce: ProduceApi,
        propose: Propose,
        jobs: Jobs,
    ) -> None:
        self._node = node
        self._pipeline = pipeline
        self._coordinators = coordinators
        self._queues = queues
        self._produce = produce
        self._propose = propose
        self._jobs = jobs
        self._connect: Callable[[], Connection] | None = None
        self._is_started = False
        self._waiting: list[Connection] = []
        self._unrestored: list[Coordinator] = []
        self._on_close: Callable[[], None] = lambda: None
        if node.config.shares_ports:
            node.server.adopt_kafka_client = self._adopt
            coordinators.on_loaded = self._on_coordinator_loaded

    def load(self) -> Callable[[], Connection]:
        """Load the Kafka code now if necessary; return the factory of connections."""
        if self._connect is None:
            from streambus_broker.kafka.connection import KafkaConnection
            from streambus_broker.kafka.group.service import KafkaGroups
            from streambus_broker.kafka.produce import KafkaProducers

            node, propose = self._node, self._propose
            groups = KafkaGroups(node, self._coordinators, self._queues, propose)
            self._on_close = groups.patterns.matcher.close
            producers = KafkaProducers(node, self._produce)
            self._connect = partial(KafkaConnection, producers, self._pipeline, groups, propose)
            while self._unrestored:
                if (coordinator := self._unrestored.pop()).is_leader:
                    groups.load_groups(coordinator)
        return self._connect

    def start(self) -> None:
        """Load the Kafka code in the background, and start its job; a failure is retried."""
        if not self._is_started:
            self._is_started = True
            self._jobs.supervise("announce_growth", self._run)

    def close(self) -> None:
        """Stop the subprocess for large patterns, if there is one."""
        self._on_close()

    async def _run(self) -> None:
        try:
            if self._connect is None:
                await run_in_thread(import_serially, "streambus_broker.kafka.growth")
            connect = self.load()
            while self._waiting:
                self._node.server.switch_protocol(self._waiting.pop(0), connect())
        finally:
            while self._waiting:
                self._waiting.pop().abort()
        from streambus_broker.kafka.growth import disconnect_on_growth

        await disconnect_on_growth(self._node, self._jobs)

    def _adopt(self, connection: Connection) -> None:
        if self._connect is not None:
            self._node.server.switch_protocol(connection, self._connect())
        else:
            connection.hold_requests()
            self._waiting.append(connection)
            self.start()

    def _on_coordinator_loaded(self, coordinator: Coordinator) -> None:
        """Stored classic members own their group, and must expire even if none reconnects."""
        groups = coordinator.shard.groups
        if names := [name for name, group in groups.items() if group.classic is not None]:
            coordinator.foreign.update(names)
            self._unrestored.append(coordinator)
            self.start()
