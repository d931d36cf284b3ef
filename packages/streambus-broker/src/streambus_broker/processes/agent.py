"""A supervised process: an ordinary broker that also answers the supervisor's calls."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from typing import TYPE_CHECKING, Any

from streambus_broker._version import BUILD
from streambus_broker.config.broker import BrokerConfig
from streambus_broker.http.probes import assess
from streambus_broker.imports import import_serially
from streambus_broker.network.listener import local_address
from streambus_broker.processes.channel import Channel, Exit
from streambus_broker.processes.resizing import Resizer
from streambus_broker.processes.settings import format_addresses
from streambus_broker.security.principal import Principal
from streambus_client.runtime.children import die_if_orphaned, die_with_parent, prepare_child

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.broker import Broker
    from streambus_broker.http.metrics.broker import Metrics

_SIZES_TIMEOUT_S = 5.0


class Agent:
    """A process's connection to its supervisor.

    Args:
        assignment: The JSON that the supervisor has put into the environment.

    Attributes:
        config: The settings of this process.
        channel: Calls the supervisor.
    """

    _broker: Broker
    _resizer: Resizer
    _serving: asyncio.Task[None]

    def __init__(self, assignment: str) -> None:
        given = json.loads(assignment)
        if given["build"] != BUILD:
            sys.exit(Exit.OUTDATED)
        self._lifeline: int = given["lifeline"]
        die_with_parent(self._lifeline)
        prepare_child()
        self.config = BrokerConfig(**given["settings"])
        self._handlers: dict[str, Callable[..., Any]] = {"ping": lambda: None}
        self._metrics: Metrics | None = None
        self.channel = Channel(socket.socket(fileno=given["channel"]), self._handlers)

    def connect(self, stop: Callable[[], None]) -> Callable[..., Any]:
        """Answer the supervisor, and end when it ends; return the function that calls it."""

        async def serve() -> None:
            await self.channel.serve()
            die_if_orphaned(self._lifeline)
            os._exit(1)

        self._handlers["stop"] = stop
        self._serving = asyncio.create_task(serve())
        return self.channel.call

    async def report_start(self, broker: Broker, banner: str) -> None:
        """Tell the supervisor that the broker listens, and where."""
        self._broker, self._resizer = broker, Resizer(broker.node, broker.quorum)
        self._handlers |= {
            "probe": lambda with_replicas: assess(broker, with_replicas=with_replicas),
            "is_ready": lambda: broker.health().ready,
            "metrics": self._render_metrics,
            "serve_http": lambda number: broker.start_http(socket.socket(fileno=number)),
            "set_addresses": broker.node.siblings.set_addresses,
            "sizes": self._sizes,
            "check_growth": self._resizer.check_growth,
            "is_removed": self._resizer.is_removed,
            "resize": self._resize,
        }
        bound = {
            "listen": broker.address,
            "listeners": format_addresses(broker.listener_addresses),
        }
        if self.config.has_kafka_port and broker.kafka_address:
            bound["kafka_listen"] = broker.kafka_address
        credentials = broker.node.server.credentials
        for_peers = self.config.inter_broker_listener.lower()
        shared = {
            "join": local_address(broker.listener_addresses.get(for_peers, broker.address)),
            "security": credentials.folder if credentials else "",
        }
        await self.channel.call("started", banner, bound, shared, broker.quorum.is_local)

    async def _render_metrics(self, page: str, caller: list[str] | None) -> bytes:
        if self._metrics is None:  # the import would block the event loop
            module = await asyncio.to_thread(
                import_serially, "streambus_broker.http.metrics.broker"
            )
            self._metrics = module.Metrics(self._broker)
        return await self._metrics.render(page, (), Principal(*caller) if caller else None)

    def _sizes(self) -> list[tuple[int, str, int]]:
        return [(log.size_bytes, *key) for key, log in self._broker.node.logs.items()]

    async def _resize(self, indexes: list[int]) -> str:
        answers = await self.channel.call("gather", _SIZES_TIMEOUT_S, "sizes")
        # Sorted, so that a replica's size replaces that of its unfinished copy.
        rows = sorted(row for each in answers.values() for row in each)
        return await self._resizer.step(indexes, {(topic, n): size for size, topic, n in rows})
