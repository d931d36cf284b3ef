"""Removes the settings of groups that do not exist.

As in Kafka, a group's settings can be set before its first member joins, and they outlast its
deletion. The group's coordinator removes them:

- when a queue is deleted through the native API, where a new queue inherits nothing;
- after ``group_retention_ms`` without the group. A new coordinator starts that time again;
- while the table is nearly full: first those of deleted groups, then those that were never used.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.config.scoped import GROUP
from streambus_broker.controller.commands import AlterSettings
from streambus_broker.controller.setting_changes import NAMES_MAX
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.network.calls import TimeSlice
from streambus_protocol import COORDINATION_TOPIC, NamedTuple

if TYPE_CHECKING:
    from streambus_broker.controller.scoped_settings import Values
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node

SETTINGS_CHECK_S = 5.0
_IDLE_S = 60.0
_CROWDED_NAMES = NAMES_MAX * 9 // 10
_FIRST_USE_S = 600.0
"""Even in a full table, new settings wait this long for their group."""


class _Use(NamedTuple):
    """Whether settings still wait for their group, and when they were last set or used."""

    is_new: bool
    at_s: float
    values: Values


async def remove_settings(propose: Propose, name: str, values: Values) -> bool:
    """Remove a group's settings unless they have changed; return whether that is confirmed."""
    with suppress(RefusedError, UncertainError):
        await propose(AlterSettings(GROUP, name, dict.fromkeys(values), tuple(values.items())))
        return True
    return False


class UnusedSettings:
    """Expires the settings of the groups that this broker would coordinate."""

    def __init__(self, node: Node, coordinators: CoordinatorService, propose: Propose) -> None:
        self._node = node
        self._coordinators = coordinators
        self._propose = propose
        self._uses: dict[str, _Use] = {}

    async def expire(self) -> float:
        """Remove the settings that are due; return the seconds until the next call."""
        node, now_s = self._node, self._node.loop.time()
        retention_s = int(node.settings.defaults["group_retention_ms"]) / 1000
        await self._observe(now_s)
        for name, use in sorted(self._uses.items(), key=lambda each: each[1][:2]):
            keep_s, stored = retention_s, node.state.scoped_settings
            if len(stored) > _CROWDED_NAMES:
                keep_s = min(keep_s, _FIRST_USE_S if use.is_new else 0)
            is_due = now_s - use.at_s > keep_s and stored.get(GROUP, name) is use.values
            if is_due and self._exists(name) is False:
                if not await remove_settings(self._propose, name, use.values):
                    break
                node.cluster_logger.info(
                    "expire_settings", "removed the settings of an unused group", group=name
                )
        return min(_IDLE_S, max(SETTINGS_CHECK_S, retention_s / 2))

    async def _observe(self, now_s: float) -> None:
        uses, turn = {}, TimeSlice(self._node.server, self._node.steady_s)
        for scope, name, values in self._node.state.scoped_settings.rows():
            await turn.yield_if_expired()
            if scope == GROUP and (exists := self._exists(name)) is not None:
                use = self._uses.get(name)
                if exists or use is None or use.values is not values:  # even equal values renew
                    use = _Use(not exists, now_s, values)
                uses[name] = use
        self._uses = uses

    def _exists(self, name: str) -> bool | None:
        """Whether a group exists; None if another broker has to decide."""
        node = self._node
        if not node.is_caught_up or node.is_lease_expired():
            return None
        if COORDINATION_TOPIC not in node.state.topics:
            return False if node.config.node_id == min(node.state.brokers, default=-1) else None
        coordinator = self._coordinators.latest_for_group(name)
        if coordinator is None or not (coordinator.loaded and coordinator.is_leader):
            return None
        return name in coordinator.shard.groups or name in coordinator.foreign
