"""Transactions of the async producer, which use a separate background sender."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any, Self, overload

import anyio

from streambus_client._aio._member import AsyncMemberClient
from streambus_client._aio._primitives import counted
from streambus_client._aio._producer_io import AsyncSendingClient
from streambus_client._aio._signal import Signal
from streambus_client._callbacks import run_callbacks
from streambus_client._group.dead_letters import (
    REASSIGNMENT_ERRORS,
    DeadLetterInput,
    dead_letter_options,
)
from streambus_client._group.letter_format import dead_letter_forms
from streambus_client._group.transaction_input import TransactionInput, check_may_wait
from streambus_client._producer.transactions import (
    NO_OFFSETS,
    TransactionCore,
    can_redeliver,
    transactional_options,
    uncertain_error,
)
from streambus_client.errors import (
    ClientClosedError,
    ClientError,
    InvalidArgumentError,
    RecordTooLargeError,
    TransactionAbortedError,
    TransactionStateError,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from streambus_client._codecs.topic import Topic
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task
    from streambus_client._types import HeadersLike, K, V

_log = logging.getLogger("streambus_client")
_NOT_BEGUN = "has not begun: use it in an `async with` block"


class AsyncTransactionClient(AsyncSendingClient):
    """Sends the records of one producer's transactions.

    Args:
        producer: the owning producer.
    """

    def __init__(self, producer: AsyncSendingClient) -> None:
        super().__init__(producer._session.options, transactional_options(producer._options))
        self.transactions = TransactionCore(
            self._session, self._core, producer._options.delivery_timeout_s
        )

    def __del__(self) -> None:
        """Skip the warning about an unclosed client, because the owning producer emits it."""

    async def _wait_for_space(self, size_bytes: int) -> None:
        if not self._core.accumulator.has_room(size_bytes):
            self._core.accumulator.close_all()  # the buffer is full: send the held batches
        await super()._wait_for_space(size_bytes)

    async def take_turn(self, ticket: Signal, *, nested: bool) -> None:
        """Wait until the earlier transactions have ended; ``pass_turn`` must follow."""
        turns = self.transactions.turns
        turns.join(ticket, nested=nested)
        if turns.first() is not ticket and not await ticket.wait(turns.timeout_s):
            raise turns.timeout_error()
        self._check_open()

    def pass_turn(self, ticket: Signal) -> None:
        """End a transaction or its wait, and wake the next transaction."""
        turns = self.transactions.turns
        if turns.first() is ticket and self.transactions.is_open:
            self.transactions.reset()
        turns.leave(ticket)
        if isinstance(following := turns.first(), Signal):
            following.notify()

    async def commit(
        self, consumer: AsyncMemberClient | None, consumption: TransactionInput | None
    ) -> None:
        """Wait until all records are acknowledged, then commit.

        Raises:
            ClientError: the commit failed, or its outcome is unknown.
        """
        deadline = self.transactions.deadline()
        await self._flush(None)
        consumed = NO_OFFSETS
        if consumer is not None and consumption is not None:
            await consumer._run(consumption.block_commits())
            consumed = consumption.offsets(has_output=self.transactions.has_written)
        self._check_open()
        try:
            await self._run(self.transactions.commit(consumed, deadline))
        except ClientClosedError as error:
            raise uncertain_error(error) from error

    async def abort(self) -> None:
        """Drop the unsent records, and abort the sent ones."""
        callbacks = self._core.abandon(TransactionStateError("the transaction was aborted"))
        self._background.done.notify()
        self._background.space_available.notify()
        run_callbacks(callbacks)
        if self._closed:
            return
        try:
            await self._run(self.transactions.abort())
        except asyncio.CancelledError:
            # asyncio's cancellation bypasses anyio's shield. An open transaction blocks readers.
            with contextlib.suppress(ClientClosedError):
                await self._run(self.transactions.abort())
            raise

    async def _shutdown(self) -> None:
        """Abort any open transaction before closing, so that it does not block consumers."""
        try:
            if self.transactions.is_open:
                with contextlib.suppress(ClientError), anyio.CancelScope(shield=True):
                    await self.abort()
        finally:
            try:
                await super()._shutdown()
            finally:
                for ticket in self.transactions.turns.tickets():
                    assert isinstance(ticket, Signal)
                    ticket.notify()


class AsyncTransaction:
    """A set of records that is committed atomically; from ``AsyncProducer.transaction``.

    Attributes:
        committed: whether the transaction is committed; None while it is open, or if the outcome is
            unknown.
    """

    def __init__(
        self,
        producer: AsyncSendingClient,
        client: AsyncTransactionClient,
        consumer: AsyncMemberClient | None,
        consume: Callable[[GroupCore], TransactionInput] = TransactionInput,
    ) -> None:
        if consumer is not None and not isinstance(consumer, AsyncMemberClient):
            raise InvalidArgumentError(
                "consumer", f"is {consumer!r}; use an AsyncConsumer of a group"
            )
        self.committed: bool | None = None
        self._producer = producer
        self._client = client
        self._consumer = consumer
        self._consume = consume
        self._consumption: TransactionInput | None = None
        self._state = _NOT_BEGUN
        self._ticket = Signal()
        self._calls = 0  # of `send`, awaited or not
        self._returns = 0  # calls of `send` that have returned or raised

    async def __aenter__(self) -> Self:
        client, consumer = self._client, self._consumer
        self._producer._check_open()
        client._check_open()
        if self._state != _NOT_BEGUN:
            raise TransactionStateError("a transaction can only be used once: begin a new one")
        group = None if consumer is None else consumer._require_member().group
        if group is not None:
            check_may_wait(group, self._consume)
        self._state = "is waiting for its turn"
        try:
            await client.take_turn(self._ticket, nested=self._producer._plain_sends.in_block())
            client.transactions.begin("" if group is None else group.options.group)
            if group is not None:
                self._consumption = self._consume(group)
                self._consumption.begin()
        except BaseException:
            self._state = _NOT_BEGUN
            client.pass_turn(self._ticket)
            raise
        self._state = ""
        self._producer._plain_sends.enter()
        return self

    @overload
    async def send(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: str | bytes | None = None,
        partition: int | None = None,
        headers: HeadersLike | None = None,
        timestamp_ms: int | None = None,
        delay_ms: float | None = None,
    ) -> None: ...
    @overload
    async def send(
        self,
        topic: Topic[K, V],
        value: V,
        *,
        key: K | None = None,
        partition: int | None = None,
        headers: HeadersLike | None = None,
        timestamp_ms: int | None = None,
        delay_ms: float | None = None,
    ) -> None: ...
    @counted
    async def send(
        self,
        topic: Any,
        value: Any,
        *,
        key: Any = None,
        partition: int | None = None,
        headers: HeadersLike | None = None,
        timestamp_ms: int | None = None,
        delay_ms: float | None = None,
    ) -> None:
        """Add a record; it is written by the end of the transaction.

        Waits while the producer's buffer is full. The arguments are those of ``Producer.send``.

        Raises:
            TransactionStateError: the transaction ended before or during this call.
            InvalidArgumentError, RecordTooLargeError: the record is invalid, and was not added.
            TopicNotFoundError, PartitionNotFoundError, InvalidDelayError: the record was not added.
        """
        try:
            self._check()
            if type(topic) is not str or (key is not None and isinstance(key, str)):
                topic, value, key = await self._client._encode(topic, value, key)
            if delay_ms is not None:
                headers = await self._client._delayed(topic, headers, delay_ms)
            # Checked again after every wait: a late record would join the next transaction.
            await self._client._submit(
                topic, value, key, partition, headers, timestamp_ms, self._check
            )
        finally:
            self._returns += 1

    def _check_awaited(self) -> None:
        if self._calls > self._returns:
            raise TransactionStateError(
                "the transaction is aborted, because a `send` was not awaited, or another task "
                "was still sending: await each send within the block"
            )

    def _check(self) -> None:
        if self._state:
            raise TransactionStateError(f"this transaction {self._state}")

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._state = "has ended"
        self._producer._plain_sends.leave()
        try:
            if exc_type is not None:
                await self._abort()
                return
            try:
                self._check_awaited()
                await self._client.commit(self._consumer, self._consumption)
            except BaseException as error:
                await self._abort(error)
                consumption = self._consumption
                if consumption is None or not (consumption.redelivers and can_redeliver(error)):
                    raise
                _log.warning(
                    "a transaction failed; its input records will be redelivered: %s", error
                )
            else:
                self.committed = True
                if self._consumption is not None:
                    self._consumption.end(True, self._client._session.clock())
        finally:
            self._client.pass_turn(self._ticket)

    async def _abort(self, error: BaseException | None = None) -> None:
        """Try to abort the transaction; a commit that raised may already have taken effect."""
        self.committed = None if self._client.transactions.may_be_committed(error) else False
        try:
            with contextlib.suppress(ClientClosedError), anyio.CancelScope(shield=True):
                await self._client.abort()  # otherwise the coordinator aborts it
        finally:
            if self._consumption is not None:
                self._consumption.end(self.committed, self._client._session.clock())


def new_transaction(
    producer: AsyncSendingClient,
    consumer: AsyncMemberClient | None,
    consume: Callable[[GroupCore], TransactionInput],
) -> AsyncTransaction:
    """Create a transaction; the first call also creates the client that sends its records."""
    if producer._transaction_client is None:
        producer._transaction_client = AsyncTransactionClient(producer)
    client = producer._transaction_client
    assert isinstance(client, AsyncTransactionClient)
    return AsyncTransaction(producer, client, consumer, consume)


class AsyncDeadLetterProducer(AsyncSendingClient):
    """Sends records whose retries are exhausted to the dead letter topic.

    Args:
        consumer: the consumer that runs the workers.
        topic: the dead letter topic.
    """

    def __init__(self, consumer: AsyncMemberClient, topic: str) -> None:
        super().__init__(consumer._session.options, dead_letter_options())
        self._consumer: AsyncMemberClient = weakref.proxy(consumer)
        self._group = consumer._require_member().group
        self._topic = topic
        self._transaction_lock = anyio.Lock()

    async def dead_letter(self, task: Task, error: BaseException) -> None:
        """Write the record to the dead letter topic and commit its offset, atomically.

        Raises:
            ClientError: the write failed; the record will be redelivered.
        """
        consumer = self._consumer
        forms = dead_letter_forms(task.record, self._group.options.group, task.failures, error)
        consume = partial(DeadLetterInput, task=task)
        async with self._transaction_lock:
            while self._group.membership.owns(task.claim):
                try:
                    async with new_transaction(self, consumer, consume) as transaction:
                        key, value, headers, codec = forms[0]
                        transaction._client.transactions.set_codec(codec)
                        await transaction.send(self._topic, value, key=key, headers=headers)
                except TransactionAbortedError:
                    continue
                except RecordTooLargeError:
                    del forms[0]
                    if forms:
                        continue
                    raise
                except REASSIGNMENT_ERRORS:
                    return
                return
