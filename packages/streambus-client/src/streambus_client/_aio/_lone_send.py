"""A ``send`` that is written first, and becomes a batch only if it needs to.

Rules:
    1. A send is *lone* if its producer has no other record, and its leader's connection is idle.
       The caller then writes the request itself, and wakes no task.
    2. A lone send has two exits: a plain acknowledgement, or *adoption* as a batch in flight.
    3. Every other event adopts it first: another record, an error, a quota, an overdue response,
       a cancellation, a flush or a close. So only the sender handles order and failures.
    4. An exception from a signal handler may interrupt either exit, which is then repeated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._aio._connection import ResponseFuture
from streambus_client._aio._signal import Signal
from streambus_client._producer.encoding import ENCODING_ERRORS, unencodable
from streambus_client._producer.sender import plain_acknowledgement
from streambus_client._tracing import frame_context
from streambus_client.errors import ClientError
from streambus_protocol import NO_PRODUCER, encode_lone_record

if TYPE_CHECKING:
    import asyncio

    from streambus_client._aio._produce_exchange import AsyncProduceExchange
    from streambus_client._network.connection import Response
    from streambus_client._producer.core import ProducerCore
    from streambus_client._producer.sender import ProduceCall
    from streambus_client._producer.sends import FirstAttempt
    from streambus_client._types import RecordMetadata


class LoneSend(ResponseFuture):
    """The request of one lone send.

    Attributes:
        attempt: the record, and its batch after an adoption.
        sent: the result of a plain acknowledgement.
        waiter: completes when the record has a result, with or without a batch.
    """

    __slots__ = ("_call", "_context", "_core", "_exchange", "attempt", "sent", "waiter")
    is_optional = is_abandoned = False

    def __init__(
        self,
        core: ProducerCore,
        exchange: AsyncProduceExchange,
        attempt: FirstAttempt,
        waiter: asyncio.Future[bool],
    ) -> None:
        self._core = core
        self._exchange = exchange
        self._context = frame_context.get()
        self._call: ProduceCall | None = None
        self.attempt = attempt
        self.sent: RecordMetadata | None = None
        self.waiter = waiter

    @property
    def channel(self) -> int:
        """The sender's channel that carries the request."""
        return self._exchange.pipeline.channel

    def write(self) -> None:
        """Number the record, and write its request. An error goes to the sender."""
        core = self._core
        attempt = self.attempt
        key, value, headers, timestamp_ms, _ = attempt.record
        try:
            core.accumulator.lone = self
            wait_ms = core.sender.begin_lone(attempt, self._exchange.pipeline.node_id)
            stamp = attempt.stamp or NO_PRODUCER
            codec = core.options.codec
            try:
                batch = encode_lone_record(value, key, headers, timestamp_ms, codec, stamp)
            except ENCODING_ERRORS as error:
                raise unencodable(error) from error
            self._exchange.write_lone(
                attempt, batch, wait_ms, self._context, self, self._acknowledge
            )
        except ClientError as error:
            self.end(None, error)
        except BaseException:
            self._recall()
            raise

    def end(self, response: Response | None, error: ClientError | None) -> None:
        """Take a plain acknowledgement, or pass any other result to the sender."""
        try:
            result = error if response is None else response.error or response.message
            if self._call is None and (plain := plain_acknowledgement(result)):
                self._acknowledge(*plain)
                return
            self._exit()
            if self._call is not None:
                self._exchange.on_result(self._call, result)
        except BaseException:
            self._recall()
            raise

    def _acknowledge(self, offset: int, append_time_ms: int = -1) -> None:
        try:
            sender = self._core.sender
            node_id = self._exchange.pipeline.node_id
            self.sent = sender.acknowledge_lone(self.attempt, node_id, offset, append_time_ms)
            self._exit()
        except BaseException:
            self._recall()
            raise

    def adopt(self) -> None:
        """Give the send a batch, unless it was acknowledged or never begun. Idempotent."""
        try:
            self._exit()
        except BaseException:
            self._exit()
            raise

    def _exit(self) -> None:
        accumulator = self._core.accumulator
        if accumulator.lone is not self:
            return
        if self.sent is None:
            self._call = self._exchange.adopt(self.attempt)
            [batch] = self._call.batches
            batch.outcome.signal = Signal.of(self.waiter)
            batch.trace_context = self._context
        elif not self.waiter.done():  # otherwise its caller was cancelled
            self.waiter.set_result(True)
        accumulator.lone = None

    def _recall(self) -> None:
        self._exit()
        if self._call is not None:
            self._exchange.recall()
