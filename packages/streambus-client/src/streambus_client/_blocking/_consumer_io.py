"""The implementation of the blocking consumer's public methods (``_consumer``).

A signal handler may raise an exception between any two steps. Each public call therefore sets a
flag while it runs. If a call finds the flag already set, the previous call was interrupted. The
consumer then abandons all requests and restarts at the last delivered positions.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from streambus_client._arguments import partitions_of
from streambus_client._blocking._driver import Client
from streambus_client._blocking._pending_fetch import FastFetch, Flight, Wakeup, readable
from streambus_client._consumer.core import ConsumerCore, all_offsets
from streambus_client._consumer.fast_fetch import FetchTemplate
from streambus_client._network.connection import Arrival
from streambus_client._types import TopicPartition
from streambus_client.errors import (
    BrokerUnreachableError,
    ClientError,
    ConnectionLostError,
    RequestTimedOutError,
)
from streambus_protocol import ApiKey, plain_fetched

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from streambus_client._blocking._connection import BlockingConnection
    from streambus_client._consumer.fetcher import FetchCall
    from streambus_client._consumer.partition_reader import PartitionReader
    from streambus_client._network.connection import Response
    from streambus_client._options import ClientOptions, ConsumerOptions, Start
    from streambus_client._types import Record, RecordColumns

T = TypeVar("T")


class FetchingClient(Client):
    """Sends fetch requests and receives responses in the application's thread, when it polls.

    Args:
        client_options: the client's options.
        options: the consumer's options.
        topics: the initial subscription, if any.
    """

    def __init__(
        self,
        client_options: ClientOptions,
        options: ConsumerOptions,
        topics: str | Sequence[str] | None,
    ) -> None:
        self._options = options
        super().__init__(client_options)
        if topics is not None:
            self._core.subscribe(topics)

    def _begin(self) -> None:
        super()._begin()
        self._core = ConsumerCore(self._session, self._options)
        self._connections: dict[int, BlockingConnection] = {}
        self._flights: dict[int, Flight] = {}
        self._quick: FastFetch | None = None
        self._unreachable: BrokerUnreachableError | None = None
        self._inside = False

    def _begin_in_child(self) -> None:
        """After a fork, both processes continue from this consumer's positions."""
        core = self._core
        core.fetcher.end_run()
        super()._begin_in_child()
        self._core.go_on_from(core)

    # --- What to read -----------------------------------------------------------------------------

    def _seek(self, topic: str, partition: int, to: Start) -> None:
        def seek() -> None:
            self._settled_for(topic, partition)
            self._core.seek(topic, partition, to)

        self._whole(seek)

    def _positions(self) -> dict[TopicPartition, int]:
        def positions() -> dict[TopicPartition, int]:
            self._settle(self._deadline())
            self._core.fetcher.raise_failure()
            self._raise_unreachable()
            return self._core.fetcher.positions()

        return self._whole(positions)

    def _set_paused(
        self, partitions: Sequence[TopicPartition | tuple[str, int]], *, paused: bool
    ) -> None:
        taken = partitions_of(partitions)

        def set_paused() -> None:
            for where in taken:
                self._settled_for(*where)
            self._core.set_paused(taken, paused=paused)

        self._whole(set_paused)

    def _offsets(self, query: int) -> dict[TopicPartition, int]:
        deadline = self._deadline()
        assigned = list(self._core.fetcher.readers)
        return self._run(all_offsets(self._session, self._core.topics, assigned, query, deadline))

    # --- Records ----------------------------------------------------------------------------------

    def _poll(self, records_max: int, timeout: float) -> list[Record]:
        self._enter()
        fetcher, quick = self._core.fetcher, self._quick
        try:
            if quick is not None and timeout > 0 and not self._flights:
                began = time.monotonic()
                if self._may_fast_fetch(quick, began):
                    record = self._fast_fetch(quick, began, timeout, fetcher.took_one)
                    if record is not None:
                        self._send_prefetch()
                        self._inside = False
                        return [record]
                    timeout -= time.monotonic() - began
            records: list[Record] = []
            if fetcher.has_records() or self._wait(timeout):
                records = fetcher.take_records(records_max)
                self._send_prefetch()
        except ClientError:  # our own errors leave a consistent state
            self._inside = False
            raise
        self._inside = False
        return records

    def _batches(self, timeout: float | None) -> Iterator[RecordColumns]:
        wait_limit_s = self._session.options.request_timeout_s if timeout is None else timeout
        while True:
            if not self._whole(partial(self._have_records, wait_limit_s)):
                if timeout is None:
                    continue
                return
            fetcher = self._core.fetcher
            fetcher.undo.clear()
            self._inside = True
            columns = fetcher.take_columns()
            self._inside = False
            if columns is not None:
                yield columns

    def __iter__(self) -> Iterator[Record]:
        """Iterate over records indefinitely. No record is lost by ``break``."""
        wait_limit_s = self._session.options.request_timeout_s
        while True:
            if not self._whole(partial(self._have_records, wait_limit_s)):
                continue
            fetcher = self._core.fetcher
            while True:
                self._inside = True
                run = fetcher.begin_run()
                self._inside = False
                if run is None:
                    break
                yield from run

    def _have_records(self, wait_limit_s: float) -> bool:
        """Wait until records are available, and prefetch the following records."""
        if self._core.fetcher.has_records() or self._wait(wait_limit_s):
            self._send_prefetch()
            return True
        return False

    # --- Waiting ----------------------------------------------------------------------------------

    def _whole(self, call: Callable[[], T]) -> T:
        """Run a public call, after cleaning up from any interrupted call."""
        self._enter()
        try:
            result = call()
        except ClientError:  # our own errors leave a consistent state
            self._inside = False
            raise
        self._inside = False
        return result

    def _enter(self) -> None:
        """Mark a public call as in progress, after cleaning up from any interrupted call."""
        fetcher = self._core.fetcher
        if self._closed:
            self._check_open()
        if fetcher.run is not None:
            fetcher.end_run()
        if self._inside:
            for flight in list(self._flights.values()):
                flight.connection.close()
            self._flights.clear()
            self._connections.clear()
            self._quick = None
            fetcher.recover()
        fetcher.undo.clear()
        self._inside = True

    def _send_prefetch(self) -> None:
        """Prefetch the next records while the application processes the current records.

        Prefetching is skipped if the consumer has reached the end of its only partition. A fetch
        would then delay the delivery of the current records, and prevent the next poll from using
        the prebuilt fast path request.
        """
        if self._options.prefetch_bytes_max and not self._core.fetcher.is_at_the_end():
            self._send_due()

    def _wait(self, timeout: float) -> bool:
        """Fetch until a record is available or the timeout expires."""
        fetcher, clock = self._core.fetcher, time.monotonic
        deadline = clock() + timeout
        if timeout > 0 and not self._flights:
            quick = self._quick
            if quick is None or not self._may_fast_fetch(quick, deadline - timeout):
                quick = self._prepare_fast_fetch(deadline - timeout)
            if quick is not None:
                self._fast_fetch(quick, clock(), timeout, fetcher.took)
                if fetcher.has_records():
                    return True
        now = clock()
        while True:
            self._check_open()
            self._fetch_once(now, deadline - now)
            if fetcher.has_records():
                return True
            now = clock()
            if now >= deadline:
                fetcher.raise_failure()
                self._raise_unreachable()
                return False

    def _fetch_once(self, now: float, left_s: float, wakeup: Wakeup | None = None) -> None:
        """Send the fetches that are due, and wait for the first bytes of any response."""
        fetcher = self._core.fetcher
        fetcher.raise_failure()
        if self._core.needs_settling(now):
            self._settle(now + left_s)
            fetcher.raise_failure()
        self._send_due()
        if self._flights or wakeup is not None:
            self._receive(self._wait_limit_s(left_s), wakeup)
            if self._flights:
                self._handle_overdue()
        else:
            self._idle(left_s)

    def _may_fast_fetch(self, quick: FastFetch, now: float) -> bool:
        """Whether the prebuilt fetch request is still valid, so the fast path can be used."""
        reader = self._core.fetcher.lone_reader()
        return (
            reader is not None
            and quick.serves(reader, self._session.cluster.changes, now)
            and not self._core.needs_settling(now)
        )

    def _fast_fetch(
        self,
        quick: FastFetch,
        began: float,
        timeout_s: float,
        take: Callable[[PartitionReader, int, bytes], Record | None],
    ) -> Record | None:
        """Fetch a single partition by a prebuilt request; return the result of ``take``.

        If the response is late or unusual, the request stays in flight and takes the general path.
        """
        connection, reader = quick.connection, quick.reader
        timeout_s = min(timeout_s, self._core.fetcher.overdue_s)
        correlation_id = connection.core.next_id()
        frame = quick.template.frame(correlation_id, reader.fetch_offset)
        try:
            data = connection.exchange(frame, timeout_s)
        except ConnectionLostError:
            return None
        fetched = None if data is None else quick.response.read(data, correlation_id)
        if fetched is not None:
            high_watermark, batches = fetched
            return take(reader, high_watermark, batches)
        connection.core.expect(correlation_id, ApiKey.FETCH)
        call = self._core.fetcher.began(reader, quick.node, began)
        flight = self._flight(call, connection, began)
        if data is not None:
            self._arrived(flight, lambda: connection.receive_first(data))
        return None

    def _prepare_fast_fetch(self, now: float) -> FastFetch | None:
        """Prebuild the fetch request and get a connection, if only one partition is assigned."""
        self._quick = None
        fetcher, cluster = self._core.fetcher, self._session.cluster
        reader = fetcher.lone_reader()
        if reader is None or self._core.needs_settling(now):
            return None
        node = fetcher.node_for(reader, now)
        connection = None if node is None else self._connections.get(node)
        if node is None or connection is None or connection.closed:
            return None
        if connection.core.broker is None:
            return None
        version = connection.core.version(ApiKey.FETCH)
        template = FetchTemplate(fetcher.lone_request(reader, now), version)
        response = plain_fetched(version)
        until = min(reader.place.settled_until(now), connection.renew_at)
        self._quick = FastFetch(
            reader, node, connection, template, response, cluster.changes, until
        )
        return self._quick

    def _raise_unreachable(self) -> None:
        """Raise if no broker was ever reached; later outages are retried."""
        if self._unreachable is not None:
            raise self._unreachable

    def _wait_limit_s(self, left_s: float) -> float:
        """Return the timeout for the next receive, shortened if other work is due earlier."""
        now = time.monotonic()
        due = self._core.fetcher.next_due(now)
        if due is not None:
            left_s = min(left_s, due - now)
        for flight in self._flights.values():
            left_s = min(left_s, flight.looks.at - now)
        # Whole milliseconds let most receives reuse the socket's current timeout.
        return math.ceil(left_s * 1000) / 1000 if left_s > 0 else 0.0

    def _handle_overdue(self) -> None:
        """Abandon overdue fetches whose partitions have moved to another broker."""
        now, fetcher = time.monotonic(), self._core.fetcher
        overdue = [flight for flight in self._flights.values() if flight.looks.at <= now]
        if not overdue:
            return
        self._run(self._core.refresh_leaders([flight.call for flight in overdue]))
        now = time.monotonic()
        for flight in overdue:
            flight.looks.done(now)
            if fetcher.has_moved(flight.call, now):
                flight.connection.close()
                moved = ConnectionLostError(flight.connection.name, "the broker is unresponsive")
                del self._flights[flight.call.node_id]
                fetcher.failed(flight.call, moved, now)

    def _idle(self, left_s: float) -> None:
        now = time.monotonic()
        due = self._core.fetcher.next_due(now)
        wait_s = left_s if due is None else min(left_s, due - now)
        if wait_s > 0:
            time.sleep(min(wait_s, self._session.options.backoff.max_s))

    def _settle(self, deadline: float) -> None:
        now = time.monotonic()
        if not self._core.needs_settling(now):
            return
        bounded = min(max(deadline, now + 0.2), now + self._session.options.request_timeout_s)
        try:
            self._run(self._core.settle(bounded))
        except BrokerUnreachableError as error:
            self._unreachable = error
        else:
            self._unreachable = None

    def _settled_for(self, topic: str, partition: int) -> None:
        """Resolve the assignment if necessary, so that a seek can directly follow ``subscribe``."""
        if TopicPartition(topic, partition) not in self._core.fetcher.readers:
            self._settle(self._deadline())

    def _send_due(self) -> None:
        """Send every request that should be in flight."""
        now = time.monotonic()
        for call in self._core.fetcher.plan(now):
            try:
                connection = self._connection(call.node_id)
                connection.begin(call.request)
            except ClientError as error:
                self._core.fetcher.failed(call, error, time.monotonic())
                continue
            self._flight(call, connection, time.monotonic())

    def _flight(self, call: FetchCall, connection: BlockingConnection, began: float) -> Flight:
        """Record an in-flight request and its send time."""
        fetcher = self._core.fetcher
        arrival = Arrival(connection.core, began, fetcher.wait_limit_s(call.node_id))
        flight = Flight(call, connection, began + fetcher.overdue_s, arrival)
        self._flights[call.node_id] = flight
        return flight

    def _receive(self, timeout_s: float, wakeup: Wakeup | None) -> None:
        """Receive once from each ready connection, waiting until one is ready."""
        if len(self._flights) == 1 and wakeup is None:
            ready = list(self._flights.values())
        else:
            ready = readable(list(self._flights.values()), timeout_s, wakeup)
            timeout_s = 0.0
        for flight in ready:
            self._arrived(flight, partial(flight.connection.receive, timeout_s))

    def _arrived(self, flight: Flight, receive: Callable[[], list[Response]]) -> None:
        """Process the result of ``receive`` for a fetch: nothing yet, a response or an error."""
        node, fetcher = flight.call.node_id, self._core.fetcher
        try:
            responses, core, received_bytes = receive(), flight.connection.core, 0
            while not responses and core.unfinished_bytes > received_bytes:
                received_bytes = core.unfinished_bytes  # the rest may have arrived, too
                responses = flight.connection.receive(0.0)
            now = time.monotonic()
            if not responses and flight.arrival.is_late(now):
                flight.connection.close()
                raise RequestTimedOutError(f"{flight.connection.name} did not respond to a fetch")
        except ClientError as error:
            del self._flights[node]
            if isinstance(error, ConnectionLostError | RequestTimedOutError):
                self._pool.lost(flight.connection.address, error)
            fetcher.failed(flight.call, error, time.monotonic())
            return
        if responses and self._session.circuits.troubled:
            self._session.circuits.answered(flight.connection.address)
        for response in responses:
            del self._flights[node]
            if response.error is not None:
                fetcher.failed(flight.call, response.error, now)
            else:
                fetcher.answered(flight.call, response.message, now)

    def _connection(self, node: int) -> BlockingConnection:
        connection = self._connections.get(node)
        session = self._session
        address = session.cluster.brokers.get(node)
        if address is None:
            raise ConnectionLostError(f"broker {node}", "the broker left the cluster")
        if (
            connection is None
            or connection.closed
            or connection.address != address
            or time.monotonic() >= connection.renew_at
        ):
            if connection is not None:
                connection.close()
            timeout_s = self._core.fetcher.connect_timeout_s(node)
            connection = self._connections[node] = self._pool.take(address, timeout_s)
        return connection
