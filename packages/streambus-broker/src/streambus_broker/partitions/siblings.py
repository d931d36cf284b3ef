"""Decides where a broker reaches its siblings, the other processes of its host. Pure.

A sibling is dialled only at the address that the supervisor reports. Its registered address may be
unreachable from inside a port mapping. In a copied data directory, that address belongs to the
original, which would accept the copy's Raft messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.addresses import split_address
from streambus_broker.config.processes import is_process, split_node_id
from streambus_broker.network.peers import PeerError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.state import ClusterState


class Siblings:
    """The node ids of the host's processes, including this one, and their local addresses.

    Args:
        node_id: This broker.
        state: The cluster metadata.
        is_supervised: Whether a supervisor runs this broker; otherwise it has no siblings.
    """

    def __init__(self, node_id: int, state: ClusterState, *, is_supervised: bool) -> None:
        self._node_id = node_id
        self._state = state
        self._owner_id = split_node_id(node_id)[0] if is_supervised else None
        self._addresses: Mapping[int, str] | None = None

    def set_addresses(self, addresses: Mapping[int, str]) -> None:
        """Take the supervisor's list, by node id; a process that has not listened yet has ""."""
        self._addresses = addresses

    def __contains__(self, node_id: int) -> bool:
        if self._state.owner(node_id) != self._owner_id:
            return node_id == self._node_id
        if self._addresses is None or node_id in self._addresses:
            return True
        record = self._state.brokers.get(node_id)  # the process's folder may be missing
        return record is not None and is_process(node_id, record.host_id)

    def route(self, node_id: int, registered: tuple[str, int]) -> tuple[str, int]:
        """Return the address at which to dial any broker.

        Raises:
            PeerError: The broker is a sibling that has not started.
        """
        if self._owner_id is None or node_id not in self:
            return registered
        if not (address := (self._addresses or {}).get(node_id)):
            raise PeerError(f"waiting for the local address of process {split_node_id(node_id)[1]}")
        return split_address(address)
