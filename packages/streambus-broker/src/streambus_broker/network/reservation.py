"""Keeps a free loopback port from other sockets while its broker is stopped."""

from __future__ import annotations

import socket
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from contextlib import ExitStack

PORT_SETTINGS = ("listen", "kafka_listen", "http")
CAN_RESERVE = sys.platform == "linux"
"""Only Linux lets a listener bind beside the reservation."""


def reserve_address(held: ExitStack) -> str:
    """Return a free address, which the kernel assigns to no other socket until ``held`` closes."""
    reservation = held.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{reservation.getsockname()[1]}"
