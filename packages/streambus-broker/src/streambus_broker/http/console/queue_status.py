"""Asks partition leaders for the state of queues, with a console user's permissions."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_protocol import DescribeQueueRequest, DescribeQueueResponse, QueuePartition

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.http.console.page_request import PageRequest
    from streambus_protocol import GroupDescription, GroupPartition, QueuePartitionStatus

_BUDGET_S = 3.0
"""A page sends no further request after this time, and shows the other queues as unknown."""


@dataclass(slots=True)
class QueueStatus:
    """A queue's settings, and the partitions whose leaders have responded."""

    settings: dict[str, str] = field(default_factory=dict)
    partitions: dict[tuple[str, int], QueuePartitionStatus] = field(default_factory=dict)


async def fetch_queues(
    page: PageRequest, queues: Iterable[tuple[GroupDescription, Iterable[GroupPartition]]]
) -> dict[str, QueueStatus]:
    """Fetch the given partitions of each queue; return the results by group."""
    node, found = page.broker.node, {}
    by_leader: dict[int, dict[str, list[QueuePartition]]] = {}
    for group, partitions in queues:
        found[group.group] = QueueStatus()
        for name, number, *_ in partitions:
            await page.turn.yield_if_expired()
            if (topic := node.state.topics.get(name)) and number < len(topic.partitions):
                led = by_leader.setdefault(topic.partitions[number].leader, {})
                led.setdefault(group.group, []).append(QueuePartition(name, number))
    deadline_s = node.loop.time() + _BUDGET_S

    async def ask(leader: int) -> None:
        for name, led in by_leader[leader].items():
            with suppress(PeerError, RefusedError):
                request = DescribeQueueRequest(name, tuple(led))
                response = await page.send_to_broker(leader, request, DescribeQueueResponse)
                found[name].settings |= response.settings
                found[name].partitions |= {e[:2]: e for e in response.partitions if not e.error}
            await page.turn.yield_if_expired()
            if node.loop.time() >= deadline_s:
                break

    await asyncio.gather(*map(ask, by_leader))
    return found
