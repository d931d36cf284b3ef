"""The controller finalizes an upgrade some time after the last broker got the new release."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.cluster_version import highest_supported
from streambus_broker.controller.commands import LEVEL_MAX, SetLevel
from streambus_broker.controller.settings import effective_value
from streambus_broker.errors import RefusedError, UncertainError

if TYPE_CHECKING:
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node

_KEY = "finalize_upgrade_after_ms"
NEVER = -1


class UpgradeFinalizer:
    """Finalizes an upgrade automatically, by raising the cluster level after a delay.

    The delay starts when this controller first sees that every broker supports a higher level. A
    new controller restarts the delay, so a failover can only postpone finalization.

    Args:
        node: This broker.
        propose: Submits a command to the metadata quorum.
    """

    def __init__(self, node: Node, propose: Propose) -> None:
        self._node = node
        self._propose = propose
        self._since_s: float | None = None

    def reset(self) -> None:
        """Reset the timer: this broker is no longer the controller."""
        self._since_s = None

    async def check(self, now_s: float) -> None:
        """Raise the level if it is due; the next call retries a failure."""
        node = self._node
        level = min(highest_supported(node.state), LEVEL_MAX)
        if level <= node.state.cluster.level:
            self._since_s = None
            return
        if self._since_s is None:
            self._since_s = now_s
        after_ms = effective_value(node.state.settings, node.config, _KEY)
        if after_ms == NEVER or now_s - self._since_s < after_ms / 1000:
            return
        try:
            await self._propose(SetLevel(level))
        except (RefusedError, UncertainError) as error:
            node.cluster_logger.warning("upgrade", str(error), category="cluster", sparse=True)
            return
        node.cluster_logger.info("upgrade", "the upgrade is final", level=level)
