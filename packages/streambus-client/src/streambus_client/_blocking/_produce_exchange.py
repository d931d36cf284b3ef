"""One produce request and its response, on a pooled connection.

`ProduceExchange.advance` gets as far as it can without blocking. `ProduceExchange.finish` blocks,
and continues from any stage.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import TYPE_CHECKING

from streambus_client._clock import monotonic
from streambus_client._network.operations import OVERDUE_S
from streambus_client._producer.encoding import encode_pending
from streambus_client.errors import ClientError, ConnectionLostError

if TYPE_CHECKING:
    from streambus_client._blocking._connection import BlockingConnection
    from streambus_client._blocking._driver import Runner
    from streambus_client._blocking._io_loop import Steps
    from streambus_client._producer.core import ProducerCore
    from streambus_client._producer.sender import CallResult, ProduceCall


class ProduceExchange:
    """The progress of one produce request. One thread at a time uses it.

    Attributes:
        call: the broker and the batches.
        is_done: whether the exchange has ended.
        result: the response or the error; None with ``acks=0``.
    """

    __slots__ = (
        "_connection",
        "_core",
        "_correlation_id",
        "_pool",
        "_runner",
        "_sent_at",
        "call",
        "is_done",
        "result",
    )

    def __init__(self, core: ProducerCore, runner: Runner, call: ProduceCall) -> None:
        self._core = core
        self._runner = runner
        self._pool = runner.pool.for_requests(answered=core.options.acks != 0)
        self._connection: BlockingConnection | None = None
        self._correlation_id = 0
        self._sent_at: float | None = None
        self.call = call
        self.is_done = False
        self.result: CallResult = None

    def advance(self) -> Steps[None]:
        """Encode, send and receive in the I/O loop; stop at the first step that would block."""
        core, call = self._core, self.call
        try:
            for batch in call.batches:
                encode_pending(batch, core.options.codec)
        except ClientError:
            return  # the sender thread encodes the batch again, and fails it
        address = core.session.cluster.brokers.get(call.node_id)
        if address is None or (connection := self._pool.take_idle(address)) is None:
            return
        try:
            self._queue_request(connection)
            if (yield None) or not connection.send_queued(blocking=False):
                return
        except ClientError as error:
            self._fail(connection, error)
            return
        if core.options.acks == 0:
            self._pool.release(connection)
            self.is_done = True
            return
        self._sent_at = now = monotonic()
        overdue_s = min(OVERDUE_S, core.sender.response_timeout_s(call, now))
        if not (yield connection.socket, now + overdue_s):
            self._receive(connection, 0.0)

    def finish(self) -> CallResult:
        """Do the remaining steps, and return the result. The batches must be encoded.

        Raises:
            ClientError: the request could not be sent, or got no response.
        """
        if self.is_done:
            return self.result
        core, call, pool = self._core, self.call, self._pool
        began = monotonic() if self._sent_at is None else self._sent_at
        timeout_s = core.sender.response_timeout_s(call, began)
        connection = self._connection
        if connection is None:
            address = core.session.cluster.brokers.get(call.node_id)
            if address is None:
                raise ConnectionLostError(f"broker {call.node_id}", "the broker left the cluster")
            connection = pool.take_idle(address) or pool.take(
                address, min(timeout_s, core.sender.connect_timeout_s(call))
            )
            self._queue_request(connection)
        connection.send_queued(blocking=True)
        if core.options.acks == 0:
            pool.release(connection)
            return None
        if call.is_urgent:
            self._encode_ahead()
        if self._sent_at is None:
            self._sent_at = monotonic()
            if self._receive(connection, timeout_s if timeout_s < OVERDUE_S else OVERDUE_S):
                return self.result
        waited_s = monotonic() - self._sent_at
        check = core.sender.leader_check(call)
        gives_up = None if check is None else partial(self._runner.run_leader_check, check)
        reply = pool.finish(
            connection,
            self._correlation_id,
            timeout_s - waited_s,
            gives_up,
            overdue_s=OVERDUE_S - waited_s,
        )
        result: CallResult = reply.error or reply.message
        return result

    def _receive(self, connection: BlockingConnection, timeout_s: float) -> bool:
        """Read from the connection once; return whether that has ended the exchange."""
        try:
            reply = connection.poll_response(self._correlation_id, timeout_s)
        except ClientError as error:
            self._fail(connection, error)
            return True
        if reply is not None:
            self.result, self.is_done = reply.error or reply.message, True
            self._pool.release(connection)
        return self.is_done

    def _fail(self, connection: BlockingConnection, error: ClientError) -> None:
        if isinstance(error, ConnectionLostError):
            self._pool.record_failure(connection.address, error)
        self.result, self.is_done = error, True

    def _queue_request(self, connection: BlockingConnection) -> None:
        acks = self._core.options.acks
        request = self.call.request(acks, self._core.ack_timeout_ms)
        self._correlation_id = connection.queue_request(request, answered=acks != 0)
        self._connection = connection

    def _encode_ahead(self) -> None:
        """Encode the next batch while the broker handles this request."""
        with self._runner.lock:
            batch = self._core.sender.encode_ahead(self.call)
        if batch is not None:
            with contextlib.suppress(ClientError):  # reported when that batch is sent
                encode_pending(batch, self._core.options.codec)
