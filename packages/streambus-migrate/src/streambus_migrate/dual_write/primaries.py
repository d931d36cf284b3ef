"""Keep a running proxy's routing and replication in line with each topic's primary cluster."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client.errors import ClientError, NotAllowedError
from streambus_migrate.errors import SourceError, StoppedError
from streambus_migrate.switching.hold import Registration
from streambus_migrate.target import MigrationState, fetch_migration_state

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_migrate.clusters import Clusters
    from streambus_migrate.dual_write.replication import Replicator
    from streambus_migrate.dual_write.routing import Router
    from streambus_migrate.plan import Plan
    from streambus_migrate.source.cluster import KafkaCluster

_HOLD_POLL_S, _STATE_POLL_S = 0.2, 1.0


class Primaries:
    """Follows cutovers: holds requests during one, and routes to the new primary afterwards.

    Args:
        clusters: Source and target.
        plan: The migration plan.
        target: The client of StreamBus's Kafka listener.
        router: The router to update.
        tell: Called with each message for the operator.
    """

    def __init__(
        self,
        clusters: Clusters,
        plan: Plan,
        target: KafkaCluster,
        router: Router,
        tell: Callable[[str], None],
    ) -> None:
        self._admin = clusters.admin
        self._plan = plan
        self._target = target
        self._router = router
        self._notify = tell
        self._registration: Registration | None = Registration(clusters.checkpoints, plan)
        self._due_s = 0.0

    async def poll(self) -> None:
        """Update the router once. After an error, held requests stay held.

        Raises:
            StoppedError: A topic is not a copy made by this plan, or was rolled back.
            SourceError, ClientError: The target does not respond.
        """
        router, held = self._router, set[str]()
        if self._registration:
            try:
                held = await self._registration.read_holds(time.monotonic())
                await router.hold(router.held | held)
                await self._registration.acknowledge()
            except NotAllowedError as error:
                self._notify(f"stop this proxy during a cutover, which it cannot follow: {error}")
                self._registration = None
        if router.held - held or time.monotonic() >= self._due_s:
            switched = await self._read_switched()
            if new := switched - router.target_topics:
                await router.hold(router.held | new)
                await self._target.topics(new)
            router.target_topics, self._due_s = switched, time.monotonic() + _STATE_POLL_S
        await router.hold(held)

    async def _read_switched(self) -> set[str]:
        switched = set()
        for topic in self._plan.included_topics:
            state = await fetch_migration_state(self._admin, self._plan, topic)
            if state is MigrationState.SWITCHED:
                switched.add(topic.name)
            elif state is not MigrationState.COPYING:
                raise StoppedError(topic.name, state.blocker)
            elif topic.name in self._router.target_topics:
                raise StoppedError(topic.name, "it was rolled back: start dual-write again")
        return switched

    async def follow(self, replicator: Replicator) -> None:
        """Poll and replicate until cancelled.

        Raises:
            StoppedError: As `poll` and `Replicator.run`.
        """
        while True:
            switched = self._router.target_topics
            replicating = asyncio.create_task(replicator.run(switched))
            try:
                while self._router.target_topics == switched:
                    await asyncio.sleep(_HOLD_POLL_S)
                    if replicating.done():
                        replicating.result()
                    with suppress(ClientError, SourceError):  # producers continue meanwhile
                        await self.poll()
            finally:
                replicating.cancel()
                await asyncio.gather(replicating, return_exceptions=True)
            for name in sorted(self._router.target_topics - switched):
                replicator.stopped.pop(name, None)  # the cutover has ended its forward copy
                self._notify(f"{name}: StreamBus is the primary; the other cluster follows")

    async def close(self) -> None:
        """Tell later cutovers not to wait for this proxy."""
        if self._registration:
            await self._registration.close()
