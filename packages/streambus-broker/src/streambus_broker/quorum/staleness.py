"""A broker with stale metadata refuses administrative changes.

A broker that was down or cut off has missed revocations, new passwords and withdrawn grants. Such a
broker could accept revoked credentials for a change with lasting effect, such as a certificate
renewal.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum


def check_metadata_current(node: Node, quorum: MetadataQuorum) -> None:
    """Refuse a change, unless this broker knows the current users, grants and revocations.

    Raises:
        RefusedError: The broker has not caught up since its start, or has lost its lease. A retry
            may succeed.
    """
    if node.is_caught_up and (quorum.is_controller or not node.is_lease_expired()):
        return
    why = "it has not caught up yet" if quorum.has_quorum else quorum.no_quorum_reason()
    detail = f"broker {node.config.node_id} cannot check the caller's permissions now: {why}"
    raise RefusedError(ErrorCode.NO_QUORUM, detail)
