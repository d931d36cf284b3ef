"""Transactions of the blocking producer, which use a separate background sender."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Self, overload

from streambus_client._blocking._background import BackgroundSender
from streambus_client._blocking._member import MemberClient
from streambus_client._blocking._produce_exchange import ProduceExchange
from streambus_client._blocking._producer_io import SendingClient
from streambus_client._blocking._signal import Signal
from streambus_client._callbacks import run_callbacks
from streambus_client._clock import monotonic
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
    InvalidArgumentError,
    OtherProcessError,
    RecordTooLargeError,
    TransactionAbortedError,
    TransactionStateError,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from streambus_client._blocking._driver import Runner
    from streambus_client._blocking._heartbeats import Heartbeats
    from streambus_client._codecs.topic import Topic
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task
    from streambus_client._producer.core import ProducerCore
    from streambus_client._types import HeadersLike, K, V

_log = logging.getLogger("streambus_client")


class _TransactionBackground(BackgroundSender):
    """The threads that send the records of transactions.

    A short transaction wakes no thread: the committing thread sends its batches. The threads wake
    by themselves to send batches that were held for too long.
    """

    def __init__(self, core: ProducerCore, runner: Runner, transactions: TransactionCore) -> None:
        super().__init__(core, runner)
        self._transactions = transactions

    def flush(self, timeout_s: float | None) -> bool:
        """Flush, sending from the calling thread if all due batches go to one leader.

        If an exception interrupts the request, the sender may never learn its outcome. This is safe
        because the exception aborts the transaction, which fails all pending batches.
        """
        sender = self._core.sender
        with self._lock:
            self._core.accumulator.close_all()
            now = monotonic()
            nodes = sender.ready_nodes(now)
            call = sender.take(nodes.pop(), now) if len(nodes) == 1 else None
        if call is not None:
            exchange = ProduceExchange(self._core, self._runner, call)
            self._notify_completed(self._report(call, self._deliver(exchange)))
        return super().flush(timeout_s)

    def finish(self, deadline: float) -> None:
        """Abort an open transaction: it would hold up readers until its timeout."""
        if self._transactions.is_open and monotonic() < deadline:
            with contextlib.suppress(ClientClosedError):
                self._runner.run(self._transactions.abort())


class TransactionClient(SendingClient):
    """Sends the records of one producer's transactions.

    Args:
        producer: the owning producer.
    """

    def __init__(self, producer: SendingClient) -> None:
        self._delivery_timeout_s = producer._options.delivery_timeout_s
        super().__init__(producer._client_options, transactional_options(producer._options))
        self._plain_sends = producer._plain_sends

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self.transactions = TransactionCore(self._session, self._core, self._delivery_timeout_s)
        self._background = _TransactionBackground(self._core, self._runner, self.transactions)
        self.turn_passed = Signal(self._lock)

    def _force_close(self) -> None:
        self._closed = True
        self.turn_passed.notify()
        try:
            self._background.finish(math.inf)
        finally:
            super()._force_close()

    def _wait_for_space(self, size_bytes: int) -> None:
        with self._lock:
            self._core.accumulator.close_all()  # the buffer is full: send the held batches
        super()._wait_for_space(size_bytes)

    def take_turn(self, ticket: object) -> None:
        """Wait until the earlier transactions have ended."""
        turns = self.transactions.turns
        with self._lock:
            turns.join(ticket, nested=self._plain_sends.in_block(), thread=threading.get_ident())
        if not self.turn_passed.wait_for(
            lambda: turns.first() is ticket or self._closed, turns.timeout_s
        ):
            raise turns.timeout_error()
        self._check_open()

    def commit(self, member: Heartbeats | None, consumption: TransactionInput | None) -> None:
        """Wait until all records are acknowledged, then commit.

        Raises:
            ClientError: the commit failed, or its outcome is unknown.
        """
        with self._lock:
            deadline = self.transactions.deadline()
        self._flush(None)
        consumed = NO_OFFSETS
        if member is not None and consumption is not None:
            member.run(consumption.block_commits())
            with member.lock:
                consumed = consumption.offsets(has_output=self.transactions.has_written)
        self._check_open()
        try:
            self._run(self.transactions.commit(consumed, deadline))
        except ClientClosedError as error:
            raise uncertain_error(error) from error

    def abort(self) -> None:
        """Drop the unsent records, and abort the sent ones."""
        with self._lock:
            callbacks = self._core.abandon(TransactionStateError("the transaction was aborted"))
        self._background.batch_completed.notify()
        run_callbacks(callbacks)
        with contextlib.suppress(ClientClosedError):  # closing aborts the transaction
            self._run(self.transactions.abort())


class Transaction:
    """A set of records that is committed atomically; from ``Producer.transaction``.

    Attributes:
        committed: whether the transaction is committed; None while it is open, or if the outcome is
            unknown.
    """

    def __init__(
        self,
        client: TransactionClient,
        consumer: MemberClient | None,
        consume: Callable[[GroupCore], TransactionInput] = TransactionInput,
    ) -> None:
        if consumer is not None and not isinstance(consumer, MemberClient):
            raise InvalidArgumentError("consumer", f"is {consumer!r}; use a Consumer of a group")
        self.committed: bool | None = None
        self._client = client
        self._consumer = consumer
        self._consume = consume
        self._member: Heartbeats | None = None
        self._consumption: TransactionInput | None = None
        self._core = client.transactions
        self._thread: int | None = None
        self._ticket = object()
        self._calls = 0  # of `send`
        self._is_active = False  # whether the client's open transaction is this one
        self._decided = False  # whether its commit or abort has finished

    def __enter__(self) -> Self:
        client = self._client
        client._check_open()
        if self._thread is not None or self._ticket in self._core.turns.tickets():
            raise TransactionStateError("a transaction can only be used once: begin a new one")
        member = None if self._consumer is None else self._consumer._require_member()
        self._member = member
        if member is not None:
            check_may_wait(member.group, self._consume)
        try:
            client.take_turn(self._ticket)
            with client._lock:
                self._is_active = True
                self._core.begin("" if member is None else member.group.options.group)
            if member is not None:
                with member.lock:
                    self._consumption = self._consume(member.group)
                    self._consumption.begin()
            self._thread = threading.get_ident()
            client._plain_sends.enter()
            return self
        except BaseException:
            self._release()
            raise

    @overload
    def send(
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
    def send(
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
    def send(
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
            TransactionStateError: the transaction has ended, or belongs to another thread.
            OtherProcessError: the parent process began the transaction before a fork.
            InvalidArgumentError, RecordTooLargeError: the record is invalid, and was not added.
            TopicNotFoundError, PartitionNotFoundError, InvalidDelayError: the record was not added.
        """
        self._check()
        self._calls += 1
        if type(topic) is not str or (key is not None and isinstance(key, str)):
            topic, value, key = self._client._encode(topic, value, key)
        if delay_ms is not None:
            headers = self._client._delayed(topic, headers, delay_ms)
        self._client._submit(topic, value, key, partition, headers, timestamp_ms)

    def _check(self) -> None:
        if self._core is not self._client.transactions:
            raise OtherProcessError("the transaction was begun before the fork: the parent ends it")
        if self._thread != threading.get_ident():
            state = "has not begun: use it in a `with` block"
            if self._thread is not None:
                state = "has ended" if self._thread < 0 else "belongs to another thread"
            raise TransactionStateError(f"this transaction {state}")

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        try:
            if self._core is self._client.transactions:  # after a fork the parent ends it
                self._thread = -1
                try:
                    if exc_type is None:
                        self._commit()
                    else:
                        self._abort()
                finally:
                    self._release()
        except BaseException:  # a signal handler may have interrupted the release
            self._release()
            raise
        return None

    def _commit(self) -> None:
        consumption = self._consumption
        try:
            self._client.commit(self._member, consumption)
            self.committed = self._decided = True
        except BaseException as error:
            self._abort(error)
            if consumption is None or not (consumption.redelivers and can_redeliver(error)):
                raise
            _log.warning("a transaction failed; its input records will be redelivered: %s", error)
        else:
            self._notify_consumer(self.committed)

    def _abort(self, error: BaseException | None = None) -> None:
        """Try to abort the transaction; a commit that raised may already have taken effect."""
        self.committed = None if self._core.may_be_committed(error) else False
        self._client.abort()
        self._decided = True
        self._notify_consumer(self.committed)

    def _notify_consumer(self, committed: bool | None) -> None:
        """Report the transaction's outcome to the consumer.

        If the outcome is unknown (None), the consumer resumes at the coordinator's committed
        offset.
        """
        consumption = self._consumption
        if self._member is not None and consumption is not None:
            with self._member.lock:
                consumption.end(committed, monotonic())
            self._consumption = None

    def _release(self) -> None:
        """Release producer and consumer, even if a signal handler interrupted a step."""
        client = self._client
        if self._is_active:
            client._plain_sends.leave()
            self._notify_consumer(None)
            if not self._decided:
                client.abort()
        with client._lock:
            if self._is_active:
                self._core.reset()
                self._is_active = False
            self._core.turns.leave(self._ticket)
        client.turn_passed.notify()


def new_transaction(
    producer: SendingClient,
    consumer: MemberClient | None,
    consume: Callable[[GroupCore], TransactionInput],
) -> Transaction:
    """Create a transaction; the first call also creates the client that sends its records."""
    with producer._lock:
        producer._check_open()
        if producer._transaction_client is None:
            producer._transaction_client = TransactionClient(producer)
        client = producer._transaction_client
    assert isinstance(client, TransactionClient)
    return Transaction(client, consumer, consume)


class DeadLetterProducer(SendingClient):
    """Sends records whose retries are exhausted to the dead letter topic.

    Args:
        consumer: the consumer that runs the workers.
        topic: the dead letter topic.
    """

    def __init__(self, consumer: MemberClient, topic: str) -> None:
        super().__init__(consumer._client_options, dead_letter_options())
        self._consumer = consumer
        self._topic = topic
        self._transaction_lock = threading.Lock()

    def dead_letter(self, task: Task, error: BaseException) -> None:
        """Write the record to the dead letter topic and commit its offset, atomically.

        Raises:
            ClientError: the write failed; the record will be redelivered.
        """
        consumer = self._consumer
        member = consumer._require_member()
        forms = dead_letter_forms(task.record, member.group.options.group, task.failures, error)
        consume = partial(DeadLetterInput, task=task)
        with self._transaction_lock:
            while True:
                with member.lock:
                    if not member.group.membership.owns(task.claim):
                        return
                try:
                    with new_transaction(self, consumer, consume) as transaction:
                        key, value, headers, codec = forms[0]
                        transaction._client.transactions.set_codec(codec)
                        transaction.send(self._topic, value, key=key, headers=headers)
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
