"""The controller's unclean elections for topics that set ``unclean_leader_election``."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import ElectLeaders
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.partitions.unclean_election import find_best_replicas

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

UNCLEAN_CHECK_S = 5.0
_KEY = "unclean_leader_election"


class UncleanElections:
    """Elects the most complete live replica of a partition that had no leader in two checks.

    The delay lets brokers that restart together elect a leader without losing records. So only
    checks that find a live replica count.

    Args:
        node: This broker.
        quorum: The metadata quorum.
    """

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        self._node = node
        self._quorum = quorum
        self._leaderless: set[tuple[str, int, int]] = set()  # with the partition epoch

    async def check(self) -> None:
        """Hold the elections that are due, if this broker is the controller."""
        node, quorum, before = self._node, self._quorum, self._leaderless
        default, live = node.settings.scoped_defaults.get(_KEY), node.state.live_brokers
        self._leaderless = {
            (topic.name, number, record.partition_epoch)
            for topic in (node.state.topics.values() if quorum.is_controller else ())
            if topic.overrides.get(_KEY, default)
            for number, record in enumerate(topic.partitions)
            if record.leader < 0 and any(each in live for each in record.replicas)
            if node.settings.of_topic(topic).unclean_leader_election
        }
        if due := tuple(each[:2] for each in sorted(before & self._leaderless)):
            with suppress(RefusedError, UncertainError):  # the next check retries
                best = await find_best_replicas(node, quorum.transport.wait_for_connection, due)
                if best:
                    await quorum.propose(ElectLeaders(due, True, tuple(best), tuple(best.values())))
