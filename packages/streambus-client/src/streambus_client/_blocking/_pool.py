"""A client's connection pool; each connection serves one request at a time.

Rules:
    1. A request borrows a connection, and returns it after reading the whole response. If an
       exception keeps a connection from being returned, garbage collection closes it. No lock is
       held while waiting for a broker.
    2. At most `CONNECTIONS_MAX` connections are open to one address; further requests wait, and are
       served in order of arrival. That wait is no failure of the broker while it keeps responding.
    3. When a connection turns out to be dead, the idle connections to that address are closed too:
       the same firewall may have dropped them.
    4. A broker that keeps failing is skipped briefly (``_circuit``).
    5. Requests without a response (``acks=0``) have a pool of their own. They stay in order only if
       they share a connection, so no other request may borrow or close that connection.
    6. A leader check uses a spare pool rather than wait, because its caller holds a connection.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from streambus_client._blocking._connection import BlockingConnection
from streambus_client._blocking._primitives import wait_notified
from streambus_client._blocking._time_limit import current_deadline, limited_s
from streambus_client._interpreter import reentrant_lock
from streambus_client._network.operations import (
    NO_RESPONSE,
    OVERDUE_S,
    RESPONSE_TIMEOUT_S,
    ConnectionsBusyError,
    WriteOutcome,
)
from streambus_client._wait_queue import Ticket, WaitQueue
from streambus_client.errors import ClientError, ConnectionLostError, RequestTimedOutError
from streambus_client.runtime.clocks import monotonic
from streambus_protocol import FAILOVER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_client._addresses import Address
    from streambus_client._network.connection import Response
    from streambus_client._network.operations import Call, Session

CONNECTIONS_MAX = 4
_POLL_INTERVAL_S = 0.1
"""How often a waiting request checks whether a borrowed connection was garbage collected."""


class ConnectionPool:
    """Lends connections to requests, and opens new ones as needed. Thread-safe.

    Args:
        session: the client's session.
        is_nested: whether this is the one-way pool or the spare pool of another pool.

    Attributes:
        closed: whether the pool is closed.
    """

    def __init__(self, session: Session, *, is_nested: bool = False) -> None:
        self._session = session
        self._one_way = None if is_nested else ConnectionPool(session, is_nested=True)
        self._spare = None if is_nested else ConnectionPool(session, is_nested=True)
        self._lock = reentrant_lock()
        self.closed = False
        self._waiting: defaultdict[Address, WaitQueue] = defaultdict(WaitQueue)
        self._responded_at: dict[Address, float] = {}  # updated only while requests wait
        self._live_connections: list[weakref.ref[BlockingConnection]] = []
        self._idle: defaultdict[Address, list[BlockingConnection]] = defaultdict(list)
        self._failing = session.circuits.failing

    def for_requests(self, *, answered: bool) -> ConnectionPool:
        """Select the pool for a request. One-way requests (``acks=0``) use a separate pool."""
        return self if answered or self._one_way is None else self._one_way

    def for_leader_check(self, address: Address) -> ConnectionPool:
        """Select the pool for a request of a leader check."""
        return self if self._has_room(address) or self._spare is None else self._spare

    def release(self, connection: BlockingConnection) -> None:
        """Return a connection to the pool after its last response was fully read."""
        if self._failing:
            self._session.circuits.record_success(connection.address)
        connection.idle_since = monotonic()
        self._idle[connection.address].append(connection)
        if self._waiting[connection.address]:
            self._responded_at[connection.address] = connection.idle_since
            self._waiting[connection.address].notify(self._free_count(connection.address))

    def take(
        self, address: Address, timeout_s: float, silence_s: float = 0.0, total_s: float = math.inf
    ) -> BlockingConnection:
        """Take a connection to an address, which is opened if none is idle.

        Args:
            address: the broker's address.
            timeout_s: seconds for connecting, at most the client's connect timeout.
            silence_s: seconds to wait while no earlier request gets a response, if that is longer.
            total_s: seconds to wait for earlier requests in all.

        Raises:
            ConnectionLostError: the connection could not be opened, or the pool is closed.
            RequestTimedOutError: no connection became free in time.
        """
        if (connection := self.take_idle(address)) is not None:
            return connection
        timeout_s = min(timeout_s, self._session.options.connect_timeout_s)
        waiting, ticket = self._waiting[address], Ticket()
        with WriteOutcome():  # no request was sent
            try:
                try:
                    waiting.append(ticket)
                    connection = self._wait(address, ticket, max(timeout_s, silence_s), total_s)
                finally:
                    waiting.leave(ticket)
            except BaseException:  # a signal handler may have interrupted `leave`
                waiting.leave(ticket)
                raise
            if connection.core.broker is None:
                self._open(connection, timeout_s)
            return connection

    def _wait(
        self, address: Address, ticket: Ticket, silence_s: float, total_s: float
    ) -> BlockingConnection:
        """Wait for the ticket's turn; return an idle connection, or an unopened one."""
        began = monotonic()
        deadline = began + limited_s(total_s)
        while True:
            if self._waiting[address].index(ticket) < self._free_count(address) and (
                connection := self.take_idle(address, has_turn=True)
                or self._reserve_connection(address)
            ):
                return connection
            now, responded_at = monotonic(), max(self._responded_at.get(address, began), began)
            if now >= deadline and responded_at > began:
                raise ConnectionsBusyError(
                    f"this client's {CONNECTIONS_MAX} connections to {address} were busy with"
                    f" earlier calls for {now - began:.3g} s: use fewer threads, or more clients"
                )
            left_s = min(responded_at + silence_s, deadline) - now
            if left_s <= 0:
                raise RequestTimedOutError(f"{address} has not responded to earlier requests")
            wait_notified(ticket, min(left_s, _POLL_INTERVAL_S))

    def _open(self, connection: BlockingConnection, timeout_s: float) -> None:
        session, address, deadline = self._session, connection.address, monotonic() + timeout_s
        try:
            connection.open(timeout_s, session.endpoints, session.login_timeout_s(address))
            session.on_connected(address)
        except ClientError as error:
            if isinstance(error, NO_RESPONSE):
                self._close_idle(address)
            has_handshake = connection.core.broker is not None
            raise session.on_connect_failure(
                address, error, deadline, has_handshake=has_handshake
            ) from error.__cause__
        except BaseException:
            session.circuits.cancel_trial(address)
            raise

    def call(self, call: Call, gives_up: Callable[[], bool] | None = None) -> Any:
        """Send a request and return its response.

        If the response is overdue, ``gives_up`` checks whether the leader has changed.

        Raises:
            ConnectionLostError: the connection was lost before the response arrived.
            RequestTimedOutError: no response in time.
            ClientError: the broker refused the request as a whole.
        """
        total_s = call.total_s
        if (connection := self.take_idle(call.address)) is None:
            began, connect_s = monotonic(), min(call.timeout_s, call.connect_s)
            connection = self.take(
                call.address, connect_s, min(call.timeout_s, FAILOVER_S), total_s
            )
            # The broker gets time to respond, even if the wait has used nearly all of it.
            total_s = max(total_s - (monotonic() - began), min(total_s, RESPONSE_TIMEOUT_S))
        try:
            correlation_id = connection.queue_request(call.request, answered=call.answered)
            if call.answered or current_deadline.get() is None:
                connection.send_queued(blocking=not call.answered)
            else:
                connection.send_within_limit()
        except ConnectionLostError as error:
            self.record_failure(call.address, error)
            raise
        if not call.answered:
            self.release(connection)
            return None
        overdue_s = call.holds_s + OVERDUE_S
        response = self.finish(
            connection,
            correlation_id,
            call.timeout_s,
            gives_up,
            overdue_s=overdue_s,
            total_s=total_s,
        )
        if response.error is not None:
            raise response.error
        return response.message

    def finish(
        self,
        connection: BlockingConnection,
        correlation_id: int,
        timeout_s: float,
        gives_up: Callable[[], bool] | None = None,
        *,
        overdue_s: float = OVERDUE_S,
        total_s: float = math.inf,
    ) -> Response:
        """Wait for a response, and report the wait in the client's health if it is overdue.

        The connection is returned to the pool afterwards.
        """
        waits, what = self._session.waits, f"a response from {connection.name}"

        def overdue() -> bool:
            waits.record(what, "it is overdue")
            return gives_up is not None and gives_up()

        try:
            response = connection.finish(
                correlation_id, timeout_s, overdue, overdue_s=overdue_s, total_s=limited_s(total_s)
            )
        except (ConnectionLostError, RequestTimedOutError) as error:
            self.record_failure(connection.address, error)
            raise
        finally:
            waits.finish(what)
        self.release(connection)
        return response

    def record_failure(
        self, address: Address, error: ConnectionLostError | RequestTimedOutError
    ) -> None:
        """Record a connection failure, and close the address's idle connections."""
        reason = error.reason if isinstance(error, ConnectionLostError) else str(error)
        self._session.circuits.record_failure(address, reason, monotonic())
        self._close_idle(address)

    def _close_idle(self, address: Address) -> None:
        idle = self._idle[address]
        while idle:
            try:
                idle.pop().close()
            except IndexError:
                break
        self._waiting[address].notify(self._free_count(address))

    def send_last(self, address: Address, requests: Iterable[tuple[Any, ...]]) -> None:
        """Before `close`, write one-way requests if an idle connection takes them at once."""
        if (connection := self.take_idle(address)) is not None:
            with contextlib.closing(connection):
                for request in requests:
                    connection.queue_request(request, answered=False)
                    if not connection.send_queued(blocking=False):
                        break

    def close(self) -> None:
        """Close every connection; a thread that waits on one gets ``ConnectionLostError``."""
        self.closed = True
        for connection in self._all_connections():
            connection.shutdown()
        for pool in filter(None, (self._one_way, self._spare)):
            pool.close()

    def close_after_fork(self) -> None:
        """Close this process's copies of the sockets: the parent's stay open.

        Call this in a forked child. It acquires no lock, because a lock that was held during the
        fork would never be released.
        """
        self.closed = True
        for connection in self._all_connections():
            connection.close()
        for pool in filter(None, (self._one_way, self._spare)):
            pool.close_after_fork()

    def has_open_connections(self) -> bool:
        """Whether a connection is open."""
        if any(pool and pool.has_open_connections() for pool in (self._one_way, self._spare)):
            return True
        return any(not connection.closed for connection in self._all_connections())

    def _all_connections(self) -> list[BlockingConnection]:
        found = [reference() for reference in list(self._live_connections)]
        return [connection for connection in found if connection is not None]

    def take_idle(self, address: Address, has_turn: bool = False) -> BlockingConnection | None:
        """Take an idle connection, unless a waiting request needs it. Never blocks."""
        if self._waiting[address] and not (has_turn or self._has_room(address)):
            return None
        while True:
            try:
                connection = self._idle[address].pop()
            except IndexError:
                return None
            if connection.is_usable():
                return connection

    def _has_room(self, address: Address) -> bool:
        return self._free_count(address) > len(self._waiting[address])

    def _free_count(self, address: Address) -> int:
        """The number of connections to an address that are idle, or may still be opened."""
        found = [each for each in self._all_connections() if each.address == address]
        return CONNECTIONS_MAX - sum(not each.closed for each in found) + len(self._idle[address])

    def _reserve_connection(self, address: Address) -> BlockingConnection | None:
        """Reserve a new, unopened connection; None if the address is at its limit."""
        session = self._session
        with self._lock:
            if self.closed:
                raise ConnectionLostError(str(address), "the client was closed")
            alive = [connection for connection in self._all_connections() if not connection.closed]
            if sum(connection.address == address for connection in alive) >= CONNECTIONS_MAX:
                return None
            session.check_circuit(address)
            fresh = BlockingConnection(address, session.options, session.cluster.cluster_id)
            self._live_connections = [weakref.ref(connection) for connection in (*alive, fresh)]
        if self.closed:  # a signal handler's close may have missed this connection
            raise ConnectionLostError(str(address), "the client was closed")
        return fresh
