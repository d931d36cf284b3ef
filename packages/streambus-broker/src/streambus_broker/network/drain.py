"""Serves the outstanding requests that a TLS client sent before it closed the connection.

A plain transport reports the end of the stream only after all bytes, and not while it is paused. A
TLS transport reads ahead. It reports the end at once, and drops the bytes that it has buffered. A
producer with ``acks=0`` closes right after its last request, so it would lose those records.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from streambus_broker.network.connection import Connection

_CHUNK_BYTES = 64 * 1024


def drain_and_close(connection: Connection) -> None:
    """End a connection that its TLS client has closed, once its last requests are served."""
    tls: ssl.SSLObject = connection.transport.get_extra_info("ssl_object")
    chunks = []
    with contextlib.suppress(ssl.SSLError):  # no complete TLS record is left
        while chunk := tls.read(_CHUNK_BYTES):
            chunks.append(chunk)
    if chunks or connection.has_backlog:
        connection.hold_requests()
        connection.drop_unsent()
        connection.transport = DrainTransport(connection, b"".join(chunks))
        connection.server.loop.call_soon(connection.release_requests)
    else:
        connection.connection_lost(None)


class DrainTransport(asyncio.Transport):
    """Stands in for a closed TLS transport, to deliver its remaining bytes; initially paused.

    Args:
        connection: The connection, still with its closed transport.
        data: The decrypted bytes that the connection has not received yet.
    """

    def __init__(self, connection: Connection, data: bytes) -> None:
        super().__init__()
        self._connection = connection
        self._closed = connection.transport
        self._data = data
        self._is_paused = True
        self._is_closing = False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Delegate to the closed transport; ``is_draining`` tells that the client has left."""
        return name == "is_draining" or self._closed.get_extra_info(name, default)

    def is_closing(self) -> bool:
        """Whether the connection serves nothing further."""
        return self._is_closing

    def pause_reading(self) -> None:
        """Deliver nothing until `resume_reading`."""
        self._is_paused = True

    def resume_reading(self) -> None:
        """Deliver the bytes, and then the end of the stream."""
        self._is_paused = False
        self._connection.server.loop.call_soon(self._deliver)

    def write(self, data: bytes | bytearray | memoryview) -> None:  # noqa: ARG002 - an override
        """Close the connection instead of writing, as a TCP reset would.

        A client that closed its side while expecting responses has abandoned its requests.
        """
        self.close()

    def abort(self) -> None:
        """Close the connection, and drop its remaining requests."""
        self.close()

    def close(self) -> None:
        """End the connection, and drop its remaining requests."""
        if not self._is_closing:
            self._is_closing = True
            self._connection.server.loop.call_soon(self._connection.connection_lost, None)

    def _deliver(self) -> None:
        if self._is_paused or self._is_closing:
            return
        data, self._data = self._data, b""
        if data:
            self._connection.server.loop.call_soon(self._deliver)
            self._connection.data_received(data)
        else:
            self._connection.eof_received()
            self.close()
