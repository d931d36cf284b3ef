"""The stream I/O of a produce pipeline. One task writes the requests, and another awaits results.

A write blocks on a slow or silent connection. The second task meanwhile reports earlier requests,
and ends the write by closing the connection after a timeout.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._aio._signal import Signal
from streambus_client._network.operations import NO_RESPONSE
from streambus_client._producer.pipeline import Pipeline, as_client_error
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from streambus_client._aio._connection import AsyncConnection, ResponseFuture
    from streambus_client._aio._driver import AsyncRunner
    from streambus_client._aio._pool import AsyncConnectionPool
    from streambus_client._producer.core import ProducerCore
    from streambus_client._producer.sender import ProduceCall


class AsyncProduceExchange:
    """Writes the requests for one broker, and collects the responses.

    Attributes:
        pipeline: the requests.
    """

    def __init__(
        self, core: ProducerCore, runner: AsyncRunner, pool: AsyncConnectionPool, node_id: int
    ) -> None:
        self.pipeline = Pipeline(core, node_id)
        self._core = core
        self._runner = runner
        self._pool = pool
        self._connection: AsyncConnection | None = None
        self._replies: dict[ProduceCall, ResponseFuture] = {}
        self._changed = Signal()

    async def send(self, call: ProduceCall) -> None:
        """Write a request whose batches are encoded. An error becomes its result."""
        core, pipeline = self._core, self.pipeline
        acks, clock = core.options.acks, core.session.clock
        try:
            request = call.request(acks, core.ack_timeout_ms)
            if len(pipeline.calls) == 1 or self._connection is None:
                self._connection = None
                self._connection = await self._pool.connect(*pipeline.destination(clock()))
                pipeline.on_connected(clock())
                self._changed.notify()
            reply = await self._connection.send_request(
                request, answered=acks != 0, on_done=self._changed.notify
            )
            if acks == 0:
                self.end(call, None)
            else:
                self._replies[call] = reply
                if reply.done:
                    self._changed.notify()
        except Exception as error:  # noqa: BLE001 - a bug fails only these batches
            self.end(call, as_client_error(error))

    def end(self, call: ProduceCall, error: ClientError | None) -> None:
        """End a request that gets no response."""
        call.end(error)
        self._changed.notify()

    async def wait_for_results(self) -> None:
        """Wait until the oldest request has ended, and examine it while it is overdue."""
        pipeline, session = self.pipeline, self._core.session
        while not self._collect():
            connection = self._connection
            if connection is None or not pipeline.calls:
                await self._changed.wait()
            elif (wait_s := pipeline.check_at - session.clock()) > 0:
                await self._changed.wait(max(wait_s, 0.001))
            else:
                await self._check(connection)
        result, connection = pipeline.calls[0].result, self._connection
        if connection is not None and isinstance(result, NO_RESPONSE):
            session.circuits.record_failure(connection.address, str(result), session.clock())

    def _collect(self) -> bool:
        """Give the requests their results; return whether the oldest has ended."""
        for call, reply in list(self._replies.items()):
            if reply.done:
                response = reply.response
                call.end(reply.error if response is None else response.error or response.message)
                del self._replies[call]
        return self.pipeline.has_results

    async def _check(self, connection: AsyncConnection) -> None:
        try:
            await self._runner.run(self.pipeline.check(connection.address, connection.transfer()))
        except ClientError as error:
            if not self._collect():  # a response may have come during a leader check
                self.pipeline.end_all(error)
                await connection.close(str(error))
