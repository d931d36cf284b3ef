"""Gives a queue that a native consumer has created the retries of `Admin.create_queue`.

They are stored as the group's settings, because queues of earlier releases rely on the defaults.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.config.scoped import GROUP
from streambus_broker.controller.commands import AlterSettings
from streambus_broker.controller.setting_changes import NAMES_MAX
from streambus_broker.errors import RefusedError, UncertainError
from streambus_protocol import NEW_QUEUE_RETRIES

if TYPE_CHECKING:
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node

_ATTEMPTS, _PAUSE_S = 120, 0.5


async def store_retry_defaults(node: Node, propose: Propose, group: str) -> None:
    """Store the settings, unless the group has one of them; log a failure."""
    unset = tuple((key, None) for key in NEW_QUEUE_RETRIES)
    for _ in range(_ATTEMPTS):
        stored = node.state.scoped_settings
        if NEW_QUEUE_RETRIES.keys() & stored.get(GROUP, group):
            return
        if len(stored) >= NAMES_MAX // 2:  # readers must not fill the operators' table
            break
        with suppress(RefusedError, UncertainError):
            await propose(AlterSettings(GROUP, group, NEW_QUEUE_RETRIES, unset))
            return
        await asyncio.sleep(_PAUSE_S)
    node.cluster_logger.warning(
        "queue", "could not store a new queue's retries; set its attempts_max", group=group
    )
