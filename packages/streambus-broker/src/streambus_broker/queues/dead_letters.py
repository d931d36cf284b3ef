"""Writes the dead letters of a queue partition, each exactly once.

The leader stores a transaction id with the queue's state, and appends the letters in that
transaction. The group's coordinator then commits it and finishes the records in one batch. Until
then the records stay unfinished. The next leader's load aborts the stored transaction.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.controller.dead_letter_owners import check_owners
from streambus_broker.coordinators.topic import check_not_internal
from streambus_broker.errors import (
    RefusedError,
    RemotePendingError,
    RemoteReadError,
    UncertainError,
)
from streambus_broker.log.remote_reads import is_remote
from streambus_broker.network.calls import TimeSlice
from streambus_broker.partitions.append import append, check_settings, require_leader
from streambus_broker.partitions.node import wait_for_commit
from streambus_broker.queues.state_store import SUCCESS
from streambus_protocol import (
    ACKS_ALL,
    TRANSACTIONS_PER_PRODUCER,
    Enlistment,
    ErrorCode,
    ProducerStamp,
    ProtocolError,
    WriteDeadLettersRequest,
    coordination_partition,
    read_batch_header,
    transaction_id,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from streambus_broker.config.scoped import GroupSettings
    from streambus_broker.partitions.interfaces import AddToTransaction
    from streambus_broker.partitions.node import Node
    from streambus_broker.queues.batches import BatchReader
    from streambus_broker.queues.context import QueueContext
    from streambus_broker.queues.state import Failure, QueueState
    from streambus_broker.queues.state_writer import StateWriter
    from streambus_protocol import QueueOwner, QueueResult

_LETTERS_MAX = 500
_TRANSACTION_BYTES = 512 * 1024
_RETRY_S = 1.0


class DeadLetterWriter:
    """Moves one queue partition's failed records to the dead letter topic.

    Attributes:
        wanted: Set this when records have failed.
        problem: Why the last try failed; None after a success.
    """

    def __init__(
        self,
        context: QueueContext,
        owner: QueueOwner,
        state: QueueState,
        reader: BatchReader,
        writer: StateWriter,
    ) -> None:
        self.wanted = asyncio.Event()
        self.problem: str | None = None
        self._context = context
        self._owner = owner
        self._state = state
        self._reader = reader
        self._writer = writer
        self._producer_id, self._number = -1, TRANSACTIONS_PER_PRODUCER

    async def run(self) -> None:
        """Write letters until cancelled."""
        while await self.wanted.wait():
            while failures := self._state.next_failures(_LETTERS_MAX):
                topic = self._current_settings().dead_letter_topic
                try:
                    await self._write(topic, failures)
                    self.problem = None
                except RemotePendingError as pending:
                    await asyncio.wait([pending.done], timeout=_RETRY_S)  # for local records
                except (RefusedError, UncertainError, ProtocolError, StorageError) as error:
                    self.problem = f"dead letters cannot be written to {topic!r}: {error}"
                    self._context.node.cluster_logger.warning(
                        "queue", self.problem, group=self._owner.group, sparse=True
                    )
                    self._writer.transaction_id = -1
                    self._writer.flush()
                    await asyncio.sleep(_RETRY_S)
            self.problem = None
            self.wanted.clear()

    def _current_settings(self) -> GroupSettings:
        """The settings that the stored owners belong to; the queue's own copy may be older."""
        return self._context.node.state.scoped_settings.of_group(self._owner.group)

    async def _write(self, topic: str, failures: list[Failure]) -> None:
        writer = self._writer
        if not topic:  # the setting was removed after the records had failed
            self._state.finish_failed((each.offset for each in failures), has_letters=False)
            await asyncio.shield(writer.flush())
            return
        transaction = await self._next_transaction_id()
        offsets, request = self._build_request(topic, failures, transaction)
        writer.transaction_id = transaction if offsets else -1
        await asyncio.shield(writer.flush())
        if offsets:
            serve = partial(append_letters, self._context.node, self._context.add_to_transaction)
            await self._context.store.ask_leader(topic, request.partition, request, serve)
            await asyncio.shield(writer.commit_letters(offsets))

    async def _next_transaction_id(self) -> int:
        if self._number == TRANSACTIONS_PER_PRODUCER:
            (self._producer_id, _), self._number = await self._context.take_producer_id(), 0
        self._number += 1
        coordinator = coordination_partition(self._owner.group)
        return transaction_id(self._producer_id, self._number - 1, coordinator)

    def _build_request(
        self, name: str, failures: list[Failure], transaction: int
    ) -> tuple[list[int], WriteDeadLettersRequest]:
        """Encode the letters of some of the failures; return their offsets, too."""
        from streambus_broker.queues.letters import encode_letters, letter_for  # imports the client

        node, owner = self._context.node, self._owner
        if (topic := node.state.topics.get(name)) is None:
            raise RefusedError(ErrorCode.UNKNOWN_TOPIC, "the topic does not exist; create it")
        if name == owner.topic:
            raise RefusedError(ErrorCode.INVALID_CONFIG, "the queue reads it; choose another topic")
        check_owners(node.state, owner.group, owner.topic, name)
        letters, size_bytes, time_slice = {}, 0, TimeSlice(node.server, node.steady_s)
        chosen = self._current_settings().dead_letter_copy
        copy = (chosen or self._state.settings.dead_letter_copy) == "true"
        log = node.logs.get((owner.topic, owner.partition))
        local = [each for each in failures if not (log and is_remote(log, each.offset))]
        for failure in dict.fromkeys(local + failures):  # local records do not wait for the store
            offset = failure.offset
            try:
                batch = self._reader.batch_from(offset, offset + 1)
            except RemotePendingError, RemoteReadError:
                if size_bytes:  # the caches may not hold all batches at once
                    break
                raise
            if batch is None or not batch.first_run(offset, offset + 1):
                self._state.expire(offset, offset + 1, self._context.now_ms())
                continue
            letters[offset] = forms = letter_for(owner, failure, batch, copy=copy)
            key, value, headers, _ = forms[0]
            size_bytes += sum(
                len(part or b"") for pair in ((key, value), *headers) for part in pair
            )
            if size_bytes >= _TRANSACTION_BYTES or time_slice.is_expired:
                break
        batches: tuple[bytes, ...] = ()
        if letters:
            stamp, limit = (
                ProducerStamp(transaction, 0, 0),
                node.settings.of_topic(topic).max_message_bytes,
            )
            batches = tuple(
                encode_letters([*letters.values()], stamp, limit, node.time.arrival_ms())
            )
        for encoded in batches:
            check_settings(node, topic, encoded)
        partition = owner.partition % len(topic.partitions)
        return [*letters], WriteDeadLettersRequest(node.config.node_id, name, partition, batches)


async def append_letters(
    node: Node, add_to_transaction: AddToTransaction, request: WriteDeadLettersRequest
) -> QueueResult:
    """Handle WRITE_DEAD_LETTERS.

    PRODUCE would suspend the connection between the brokers while it joins the transaction.
    """
    check_not_internal(request.topic)
    log = node.logs.get((request.topic, request.partition))
    if log is None or not request.batches:
        raise RefusedError(*node.partition_error(request.topic, request.partition))
    replica = node.replicas[log.partition_id]
    transaction = read_batch_header(request.batches[0]).producer_id
    added = require_leader(node, replica)[0].added_transactions
    number = added.begin_request(transaction)
    where, client = (log.partition_id, log.topic, log.partition), f"broker {request.broker_id}"
    [response] = await add_to_transaction(
        [Enlistment(transaction, 0, *where, client, False, "", replica.record.leader_epoch)]
    )
    added.record_response(transaction, number, 0, accepted=not response.error)
    if response.error:
        raise RefusedError(ErrorCode(response.error), response.detail or "")
    try:
        ends = [append(node, replica, batch, ACKS_ALL).end_offset for batch in request.batches]
    except StorageError as error:
        raise RefusedError(*node.storage.record_failure("append", error)) from error
    if problem := await wait_for_commit(node, replica, ends[-1]):
        raise RefusedError(ErrorCode.NOT_LEADER, problem)
    return SUCCESS
