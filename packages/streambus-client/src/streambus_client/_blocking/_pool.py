"""A client's connection pool; each connection serves one request at a time.

Rules:
    1. A request borrows a connection, and returns it after reading the whole response. If an
       exception keeps a connection from being returned, garbage collection closes it. No lock is
       held while waiting for a broker.
    2. At most `CONNECTIONS_MAX` connections are open to one address; further requests wait.
    3. When a connection turns out to be dead, the idle connections to that address are closed too:
       the same firewall may have dropped them.
    4. A broker that keeps failing is skipped briefly (``_circuit``).
    5. Requests without a response (``acks=0``) have a pool of their own. They stay in order only if
       they share a connection, so no other request may borrow or close that connection.
"""

from __future__ import annotations

import contextlib
import math
import threading
import weakref
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Any

from streambus_client._blocking._connection import BlockingConnection
from streambus_client._blocking._time_limit import current_call, limited_s
from streambus_client._network.operations import OVERDUE_S, WriteOutcome
from streambus_client.errors import ConnectionLostError, RequestTimedOutError
from streambus_client.runtime.clocks import monotonic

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
        is_one_way: whether this pool serves requests without a response (``acks=0``).

    Attributes:
        closed: whether the pool is closed.
    """

    def __init__(self, session: Session, *, is_one_way: bool = False) -> None:
        self._session = session
        self._one_way = None if is_one_way else ConnectionPool(session, is_one_way=True)
        self._lock = threading.RLock()
        self.closed = False
        self._waiting: deque[threading.Lock] = deque()
        self._live_connections: list[weakref.ref[BlockingConnection]] = []
        self._idle: defaultdict[Address, list[BlockingConnection]] = defaultdict(list)
        self._failing = session.circuits.failing

    def for_requests(self, *, answered: bool) -> ConnectionPool:
        """Select the pool for a request. One-way requests (``acks=0``) use a separate pool."""
        return self if answered or self._one_way is None else self._one_way

    def idle(self, address: Address) -> list[BlockingConnection]:
        """The idle connections to an address; callers ``pop`` one and check that it is usable.

        The list object stays the same for the pool's lifetime.
        """
        return self._idle[address]

    def release(self, connection: BlockingConnection) -> None:
        """Return a connection to the pool after its last response was fully read."""
        if self._failing:
            self._session.circuits.record_success(connection.address)
        connection.idle_since = monotonic()
        self._idle[connection.address].append(connection)
        if self._waiting:
            with contextlib.suppress(IndexError):  # another thread was faster
                self._waiting.popleft().release()

    def take(self, address: Address, timeout_s: float) -> BlockingConnection:
        """Take a connection to an address, which is opened if none is idle.

        Args:
            address: the broker's address.
            timeout_s: seconds for connecting, at most the client's connect timeout.

        Raises:
            ConnectionLostError: the connection could not be opened, or the pool is closed.
            RequestTimedOutError: no connection became free before the timeout.
        """
        with WriteOutcome():  # no request was sent
            return self._take(address, timeout_s)

    def _take(self, address: Address, timeout_s: float) -> BlockingConnection:
        timeout_s = min(timeout_s, self._session.options.connect_timeout_s)
        deadline = monotonic() + timeout_s
        while True:
            connection = self.take_idle(address)
            if connection is not None:
                return connection
            connection = self._reserve_connection(address)
            if connection is not None:
                try:
                    connection.open(timeout_s, self._session.endpoints)
                    self._session.cluster.note_connected(address)
                except (ConnectionLostError, RequestTimedOutError) as error:
                    self._session.cluster.explain(address, error)
                    self.record_failure(address, error)
                    raise
                except BaseException:
                    self._session.circuits.cancel_trial(address)
                    raise
                return connection
            left_s = deadline - monotonic()
            if left_s <= 0:
                raise RequestTimedOutError(f"{address} has not responded to earlier requests")
            self._wait(address, min(left_s, _POLL_INTERVAL_S))

    def call(self, call: Call, gives_up: Callable[[], bool] | None = None) -> Any:
        """Send a request and return its response.

        If the response is overdue, ``gives_up`` checks whether the leader has changed.

        Raises:
            ConnectionLostError: the connection was lost before the response arrived.
            RequestTimedOutError: no response in time.
            ClientError: the broker refused the request as a whole.
        """
        connection = self.take(call.address, min(call.timeout_s, call.connect_s))
        try:
            correlation_id = connection.queue_request(call.request, answered=call.answered)
            if call.answered or current_call.deadline is None:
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
            total_s=call.total_s,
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
        idle = self.idle(address)
        while idle:
            try:
                idle.pop().close()
            except IndexError:
                return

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
        if self._one_way is not None:
            self._one_way.close()

    def close_after_fork(self) -> None:
        """Close this process's copies of the sockets: the parent's stay open.

        Call this in a forked child. It acquires no lock, because a lock that was held during the
        fork would never be released.
        """
        self.closed = True
        for connection in self._all_connections():
            connection.close()
        if self._one_way is not None:
            self._one_way.close_after_fork()

    def has_open_connections(self) -> bool:
        """Whether a connection is open."""
        if self._one_way is not None and self._one_way.has_open_connections():
            return True
        return any(not connection.closed for connection in self._all_connections())

    def _all_connections(self) -> list[BlockingConnection]:
        found = [reference() for reference in list(self._live_connections)]
        return [connection for connection in found if connection is not None]

    def take_idle(self, address: Address) -> BlockingConnection | None:
        """Take an idle connection, if there is one. Never blocks."""
        idle = self.idle(address)
        while idle:
            try:
                connection = idle.pop()
            except IndexError:  # another thread was faster
                break
            if monotonic() >= connection.reauthenticate_at:
                connection.close()
            if connection.is_usable():
                return connection
        return None

    def _wait(self, address: Address, timeout_s: float) -> None:
        """Wait for a borrowed connection to be returned; the caller must check again."""
        waiter = threading.Lock()
        waiter.acquire()
        self._waiting.append(waiter)
        try:
            if not self.idle(address):  # no connection was returned since the last check
                waiter.acquire(timeout=timeout_s)
        finally:
            with contextlib.suppress(ValueError):  # already removed by the waking thread
                self._waiting.remove(waiter)

    def _reserve_connection(self, address: Address) -> BlockingConnection | None:
        """Reserve a new, unopened connection; None if the address is at its limit."""
        session = self._session
        with self._lock:
            if self.closed:
                raise ConnectionLostError(str(address), "the client was closed")
            alive = [connection for connection in self._all_connections() if not connection.closed]
            if sum(connection.address == address for connection in alive) >= CONNECTIONS_MAX:
                return None
            refusal = session.circuits.rejection_reason(address, monotonic())
            if refusal is not None:
                raise ConnectionLostError(str(address), refusal)
            fresh = BlockingConnection(address, session.options, session.cluster.cluster_id)
            self._live_connections = [weakref.ref(connection) for connection in (*alive, fresh)]
        if self.closed:  # a signal handler's close may have missed this connection
            raise ConnectionLostError(str(address), "the client was closed")
        return fresh
