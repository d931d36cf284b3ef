"""Lets an idle client learn that a small cluster has grown. Pure.

A client that knows only the first broker could not find the others after that broker's death.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._network.metadata import SMALL_CLUSTER_HOSTS
from streambus_client._network.operations import Call
from streambus_client.errors import ClientError
from streambus_protocol import MetadataRequest

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session


def knows_few_brokers(session: Session) -> bool:
    """Whether the client has to watch for new brokers."""
    return max(session.cluster.host_count, len(session.options.addresses)) < SMALL_CLUSTER_HOSTS


def discover_brokers(session: Session, changes: int) -> Operation[None]:
    """Fetch the broker list, unless the client's own requests have already refreshed it.

    Args:
        session: the client's session.
        changes: `ClusterView.changes` at the start of the discovery interval, used to detect a
            refresh since then.

    Raises:
        ClientError: the request failed with a non-retriable error, such as a wrong password.
    """
    cluster = session.cluster
    if cluster.changes != changes:
        return
    address, timeout_s = cluster.candidates()[0], session.options.request_timeout_s
    try:
        response = yield Call(address, MetadataRequest(()), timeout_s, is_optional=True)
    except ClientError as error:
        if not error.retriable:
            raise
    else:
        cluster.apply(response, (), address, session.clock())
