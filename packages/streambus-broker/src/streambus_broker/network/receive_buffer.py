"""Keeps a backlog of small requests with its client, instead of in this host's kernel.

Linux grows a receive buffer to many megabytes. librdkafka builds larger batches only when its
socket is full, so it would fill that buffer with batches of one record, which cost the most.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.network.tcp_info import round_trip_s

if TYPE_CHECKING:
    import asyncio

BACKLOG_REQUESTS_MIN = 16
"""The number of waiting requests at which a connection's buffer is limited."""
_BUFFER_BYTES = 128 * 1024  # Linux doubles it
_ROUND_TRIP_S_MAX = 0.001
"""A more distant client needs a larger buffer for its throughput, and a limit cannot be undone."""


def limit_receive_buffer(transport: asyncio.Transport) -> None:
    """Stop the growth of a nearby client's receive buffer."""
    accepted = transport.get_extra_info("socket")
    if 0 < round_trip_s(accepted) <= _ROUND_TRIP_S_MAX:
        with suppress(OSError):
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
