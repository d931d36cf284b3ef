"""Brokers that are alive, but delay or block commits: slow disks and broken routes.

Every keepalive reports the sender's sync time and the brokers that it cannot reach. The controller
compares the reports (`controller.slow_disks`, `controller.connectivity`), and proposes the changes.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.controller import commands as c
from streambus_broker.controller.connectivity import Route, better_controller, hand_over
from streambus_broker.controller.slow_disks import CHECK_INTERVAL_S, DiskHistory, is_outlier
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.log.keys import PROBE_KEY
from streambus_broker.median import median_high
from streambus_raft.errors import RaftError
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

_IDLE_INTERVAL_S = 2.0
_BROKEN_SHARE = 0.2
"""How long a route must be reported as broken, as a fraction of replica_lag_ms_max."""
_TRANSFER_AFTER_S = 5.0
"""How long a voter must reach more brokers than the controller, to replace it.

Brokers notice a dead peer at different times, but within this time of each other.
"""
_SYNC_MS_MAX = 2**31 - 1


class PartialFailures:
    """Builds this broker's report, and acts on all reports while this broker is the controller.

    Args:
        node: This broker.
        quorum: The metadata quorum.

    Attributes:
        wants_syncs: Whether a disk is suspect, so that idle brokers must time a sync too.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        self.wants_syncs = False
        self._node = node
        self._quorum = quorum
        self._sync_ms: dict[int, int] = {}
        self._unreachable_since_s: dict[int, dict[int, float]] = {}
        self._disks: defaultdict[int, DiskHistory] = defaultdict(DiskHistory)
        self._marked_index: dict[int, int] = {}  # a metadata index that has the slow disk's mark
        self._planned: tuple[int, set[Route]] | None = None  # inputs that need no further change
        self._better: int | None = None
        self._better_since_s = 0.0

    def own_report(self) -> tuple[int, tuple[int, ...]]:
        """This broker's sync time in milliseconds, and the brokers that it cannot reach."""
        node, failing = self._node, self._quorum.transport.problems
        unreachable = tuple(each for each in failing if not node.fetchers.is_connected(each))
        return min(int(node.durability.recent_sync_s() * 1000), _SYNC_MS_MAX), unreachable

    def time_a_sync(self) -> None:
        """Sync a small write, unless a recent sync has measured the disk."""
        node = self._node
        if node.durability.idle_s() >= CHECK_INTERVAL_S and not node.closing:
            with suppress(StorageError):  # `StorageWatch` handles failing storage
                node.durability.when_durable(node.store.tree.delete(PROBE_KEY), lambda _: None)

    def record(self, broker_id: int, sync_ms: int, unreachable: tuple[int, ...]) -> None:
        """Store a broker's report."""
        now_s, before = self._node.steady_s(), self._unreachable_since_s.get(broker_id, {})
        self._sync_ms[broker_id] = sync_ms
        live = self._node.state.live_brokers if unreachable else ()
        self._unreachable_since_s[broker_id] = {
            # Downtime does not count: the others need a moment to reconnect to a restarted broker.
            each: before.get(each, now_s) if each in live else now_s
            for each in unreachable
        }

    def has_missed_handover(self, broker_id: int, applied: int) -> bool:
        """Whether a broker with a slow disk has yet to learn that it lost its leaderships.

        A broker applies metadata only after syncing it. With a hung disk and a lease, it would keep
        acting as the leader.
        """
        state = self._node.state
        if not state.brokers[broker_id].slow_disk:
            self._marked_index.pop(broker_id, None)
            return False
        return applied < self._marked_index.setdefault(broker_id, state.changed_index)

    def broken_routes(self, for_s: float = 0.0) -> set[Route]:
        """The routes that live brokers have reported as broken for at least ``for_s`` seconds."""
        now_s = self._node.steady_s()
        return {
            (source, target)
            for source in self._node.state.live_brokers
            for target, since_s in self._unreachable_since_s.get(source, {}).items()
            if now_s - since_s >= for_s
        }

    async def check(self) -> float | None:
        """As the controller, act on the reports; return the seconds until the next check."""
        node, state = self._node, self._node.state
        is_active = (
            self._quorum.is_controller
            and len(state.brokers) > 1
            and state.cluster.level >= Feature.PARTIAL_FAILURES.level
        )
        for gone in self._sync_ms.keys() - (state.live_brokers if is_active else ()):
            del self._sync_ms[gone], self._unreachable_since_s[gone]
            self._disks.pop(gone, None)
            self._marked_index.pop(gone, None)
        if not is_active:
            self.wants_syncs, self._planned, self._better = False, None, None
            return _IDLE_INTERVAL_S
        self.record(node.config.node_id, *self.own_report())
        with suppress(RefusedError, UncertainError, RaftError):  # the next check retries
            await self._check_routes()
            await self._check_disks()
            await self._check_controller()
        return None

    async def _check_routes(self) -> None:
        node, state, config = self._node, self._node.state, self._node.config
        lasting_ms = max(config.broker_timeout_ms, config.replica_lag_ms_max * _BROKEN_SHARE)
        # Routes that fail together are reported one by one, so act on the recent reports too.
        broken, live = self.broken_routes(), state.live_brokers
        lasting = self.broken_routes(lasting_ms / 1000)
        if any(target in live for _, target in lasting):
            planned = state.changed_index, broken
            command = c.HandOver(tuple(sorted(broken)))
            if planned != self._planned and hand_over(state, command).topics:
                await self._quorum.propose(command, term=self._quorum.term)
                node.cluster_logger.warning(
                    "hand_over",
                    "leaders or in-sync sets changed, because followers cannot reach their leaders",
                    category="cluster", routes=[f"{a} to {b}" for a, b in command.broken],
                )  # fmt: skip
            self._planned = planned
        better = better_controller(state, config.node_id, self._successors(), broken)
        if better != self._better:
            self._better, self._better_since_s = better, node.steady_s()

    async def _check_disks(self) -> None:
        node, now_s = self._node, self._node.steady_s()
        brokers = [e for e in node.state.brokers.values() if e.broker_id in self._sync_ms]
        hosts = node.state.failure_domains().hosts
        host_ms = {
            host: median_high(self._sync_ms[each] for each in host if each in self._sync_ms)
            for host in {hosts[each.broker_id] for each in brokers}
        }
        due = []
        for broker in brokers:
            sync_ms, history = self._sync_ms[broker.broker_id], self._disks[broker.broker_id]
            others = [usual for host, usual in host_ms.items() if broker.broker_id not in host]
            is_slow = is_outlier(broker, sync_ms, others)
            if history.should_change(now_s, is_marked=broker.slow_disk, is_slow=is_slow):
                due.append((c.SetSlowDisk(broker.broker_id, broker.epoch, is_slow), sync_ms))
        self.wants_syncs = any(e.slow_disk or self._disks[e.broker_id].evidence for e in brokers)
        if self.wants_syncs:
            self.time_a_sync()
        for command, sync_ms in due:
            await self._quorum.propose(command, term=self._quorum.term)
            log, event = node.cluster_logger.info, "a broker's disk is no longer slow"
            if command.on:
                log = node.cluster_logger.warning
                event = "a broker's disk is slow: it gives up leadership and leaves in-sync sets"
            log("slow_disk", event, category="storage", broker=command.broker_id, sync_ms=sync_ms)

    async def _check_controller(self) -> None:
        """Transfer the controller role to a voter with better routes or a faster disk."""
        node, successor = self._node, None
        if node.steady_s() - self._better_since_s >= _TRANSFER_AFTER_S:
            successor = self._better
        if successor is None and node.registration is not None and node.registration.slow_disk:
            live = node.state.live_brokers
            cut = {end for route in self.broken_routes() if route[1] in live for end in route}
            successor = next((each for each in self._successors() if each not in cut), None)
        if successor is not None:
            await self._quorum.server.transfer_leadership(successor)

    def _successors(self) -> list[int]:
        """The voters that have reported and may lead."""
        able = self._node.state.eligible_brokers & self._sync_ms.keys()
        return sorted(able.intersection(self._quorum.membership.voters))
