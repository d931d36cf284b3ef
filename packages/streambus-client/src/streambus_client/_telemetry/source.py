"""The facts about a client that its spans and metrics have as attributes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_client._addresses import Address


class Source(NamedTuple):
    """The client that spans and metrics describe. An unknown field is None.

    Attributes:
        server: The first bootstrap server, which identifies the cluster.
        client_id: The client's name in the brokers' logs.
        group: The name of the consumer group or queue.
    """

    server: Address | None = None
    client_id: str | None = None
    group: str | None = None
