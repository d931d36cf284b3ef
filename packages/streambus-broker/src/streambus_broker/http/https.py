"""The HTTP port with TLS; it differs from the data port only in admission control.

An orchestrator's probe must succeed even under hostile traffic. So the port refuses no connection.
If too many handshakes are unfinished, it drops the oldest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.network.tls_port import TlsPort

if TYPE_CHECKING:
    import asyncio
    import socket
    import ssl
    from collections.abc import Callable

    from streambus_broker.network.admission import IncomingConnection
    from streambus_broker.network.server import DataServer
    from streambus_broker.security.credentials import Credentials

HANDSHAKES_MAX = 100
_USE_HTTPS = b"this port speaks TLS: use https://\n"
_REFUSAL = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b"


class HttpsPort(TlsPort):
    """The HTTP port with TLS.

    Args:
        server: The data port's server, whose TLS handshake handling this port shares.
        listener: The bound socket, which is closed with the port.
        credentials: The certificates; each new client gets the current ones.
        make: Creates the protocol for a new connection.
        timeout_s: The time limit for the whole TLS handshake.
    """

    def __init__(
        self,
        server: DataServer,
        listener: socket.socket,
        credentials: Credentials,
        make: Callable[[], asyncio.BaseProtocol],
        timeout_s: float,
    ) -> None:
        super().__init__(listener, server.handshakes, timeout_s)
        self._server = server
        self._credentials = credentials
        self._make = make

    def try_admit(self, arrival: IncomingConnection) -> bool:
        """Admit every connection, cancelling the oldest TLS handshake if too many are pending."""
        del arrival
        if len(self.handshake_tasks) >= HANDSHAKES_MAX:
            oldest = next(iter(self.handshake_tasks))
            del self.handshake_tasks[oldest]
            oldest.cancel()
        return True

    def on_handshake_failed(self, address: str, problem: str) -> None:
        """Report a failed TLS handshake to the data port's server."""
        self._server.tls_failed(address, problem)

    def context(self) -> ssl.SSLContext:
        """Return the current TLS context for HTTPS connections."""
        return self._credentials.http

    def protocol(self, arrival: IncomingConnection) -> asyncio.BaseProtocol:
        """Create the HTTP protocol for a new connection."""
        del arrival
        return self._make()

    def protocol_without_tls(self, accepted: socket.socket, arrival: IncomingConnection) -> None:
        """Answer a plaintext request with an error that a browser can show."""
        del arrival
        accepted.recv(64 * 1024)  # unread bytes would turn the response into a reset
        accepted.send(_REFUSAL % (len(_USE_HTTPS), _USE_HTTPS))
