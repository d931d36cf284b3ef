"""The async consumer's behaviour as a member of a group.

Without a group, all calls pass through to the fetching client.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Self

import anyio

from streambus_client._admin.groups import committed_offsets
from streambus_client._aio._callers import calling_task
from streambus_client._aio._consumer_io import AsyncBatches, AsyncFetchingClient
from streambus_client._aio._heartbeats import AsyncHeartbeats
from streambus_client._aio._worker_pool import run_in_background
from streambus_client._consumer.bounded_read import BoundedRead, Until
from streambus_client._consumer.core import validate_topics
from streambus_client._group.health import member_health, standalone_health
from streambus_client._group.workers import Workers
from streambus_client._types import TopicPartition
from streambus_client.errors import ClientClosedError, InvalidArgumentError, OtherProcessError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Sequence

    from streambus_client._aio._heartbeats import OpenSink
    from streambus_client._group.options import ConsumerHealth, GroupOptions, RunOptions
    from streambus_client._options import ClientOptions, ConsumerOptions, Start
    from streambus_client._types import Record, RecordColumns


class AsyncMemberClient(AsyncFetchingClient):
    """Adds group membership to the fetching client.

    Args:
        client_options: the options that all clients have.
        options: the consumer's options.
        topics: the initial subscription, if any.
        group_options: the member's group options; None for a consumer without a group.
    """

    def __init__(
        self,
        client_options: ClientOptions,
        options: ConsumerOptions,
        topics: str | Sequence[str] | None,
        group_options: GroupOptions | None,
    ) -> None:
        super().__init__(client_options, options, None)
        self._member = None if group_options is None else AsyncHeartbeats(self, group_options)
        self._closes_after_run = False
        if topics is not None:
            self._subscribe(topics)

    async def _on_exit(self, exc_type: type[BaseException] | None) -> None:  # noqa: ARG002 - either way
        """Commit processed offsets and leave the group, even if the block raised an exception."""
        if self._member is not None and not self._closed:
            with anyio.CancelScope(shield=True), suppress(ClientClosedError, OtherProcessError):
                await self._member.part()

    async def close(self) -> None:
        """Commit processed offsets, leave the group, and close the connections. Idempotent.

        During ``run`` the workers first finish the records in progress; then ``run`` returns.
        If called from another task, ``close`` waits for ``run`` to return, up to its stop timeout
        plus the request timeout. If called from a record handler, ``close`` returns immediately,
        and ``run`` closes the consumer.
        """
        if self._member is not None and self._member.called_from_run():
            self._closes_after_run = True
            self._member.stop()
        else:
            await self.__aexit__(None, None, None)

    # --- What to read -----------------------------------------------------------------------------

    def _subscribe(self, topics: str | Sequence[str]) -> None:
        if self._member is None:
            self._core.subscribe(topics)
        else:
            self._member.group.membership.topics = validate_topics(topics)

    def _assign(self, partitions: Iterable[TopicPartition | tuple[str, int]]) -> None:
        if self._member is not None:
            raise InvalidArgumentError(
                "partitions", "are assigned by the group; open a consumer without group="
            )
        self._core.assign(partitions)

    async def _seek(self, topic: str, partition: int, to: Start) -> None:
        member, where = self._member, TopicPartition(topic, partition)
        if member is not None:
            member.check_may_seek()
            member.group.check_seek(where)
        await super()._seek(topic, partition, to)
        if member is not None:
            member.group.on_seek(where)

    # --- Records ----------------------------------------------------------------------------------

    def _unread(self, records: list[Record]) -> None:
        positions = self._core.fetcher.unread(records)
        if self._member is not None:
            self._member.group.on_unread(positions, self._session.clock())

    def _redeliver(self, records: list[Record[Any, Any]]) -> None:
        positions = self._core.fetcher.rewind_to(records)
        if self._member is not None:
            self._member.group.on_unread(positions, self._session.clock())

    async def _poll(self, records_max: int, timeout: float) -> list[Record]:
        if self._member is None:
            return await super()._poll(records_max, timeout)
        self._check_open()
        self._member.check_not_running()
        take = partial(self._member.group.take, records_max)
        return await self._member.poll(take, timeout) or []

    def _on_loop_start(self) -> None:
        if self._member is not None:
            self._member.group.on_loop_start()

    def __aiter__(self) -> Self:
        """Iterate over records until ``stop``. No record is lost by ``break``."""
        self._on_loop_start()
        return self

    async def __anext__(self) -> Record[Any, Any]:
        member = self._member
        if member is not None:
            self._check_open()
            member.check_not_running()
        while True:
            record = await (self._next_record() if member is None else member.next_record())
            if record is None:
                self._on_loop_end()
                raise StopAsyncIteration
            if self._decoder is None:
                return record
            records = [record]
            try:
                if await self._decode_taken(records):
                    return records[0]
            except BaseException:
                if records:
                    self._redeliver(records)
                raise

    async def _next_columns(self, timeout: float | None) -> RecordColumns | None:
        if self._member is None:
            return await super()._next_columns(timeout)
        self._check_open()
        self._member.check_not_running()
        return await self._member.poll(self._member.group.take_columns, timeout, stoppable=True)

    def _batches_until(self, until: Until, timeout: float | None) -> AsyncIterator[RecordColumns]:
        return AsyncBatches(partial(self._next_bounded, BoundedRead(self._core, until, timeout)))

    async def _next_bounded(self, read: BoundedRead) -> RecordColumns | None:
        """Return the next batch of a bounded read, or None at its end."""
        if not read.is_resolved:
            await self._run(read.resolve(self._deadline()))
        read.restart_timeout()
        while True:
            try:  # not a context manager: a signal handler could raise in its `__exit__`
                self._core.fetcher.end_of = read.end_of
                columns = await self._next_columns(read.wait_s())
            finally:
                self._core.fetcher.end_of = None
            if columns is not None:
                return columns
            if self._core.stopped:
                return None
            if read.needs_commits():
                read.committed = await self._committed()
            if read.has_ended():
                return None

    # --- The group --------------------------------------------------------------------------------

    def _require_member(self) -> AsyncHeartbeats:
        self._check_open()
        if self._member is None:
            raise InvalidArgumentError("group", "is missing: open the consumer with group=")
        return self._member

    def _new_workers(self, options: RunOptions) -> Workers:
        return Workers(options, self._require_member().group.status)

    async def _run_workers(
        self, workers: Workers, open_sink: OpenSink, on_started: Callable[[], None] = lambda: None
    ) -> None:
        try:
            await self._require_member().work(workers, open_sink, on_started)
        finally:
            if self._closes_after_run:
                await self.close()

    def _running(self, workers: Workers, open_sink: OpenSink) -> AbstractAsyncContextManager[None]:
        return run_in_background(partial(self._run_workers, workers, open_sink), workers.stop)

    def _stop(self) -> None:
        if self._member is None:
            self._core.stopped = True
        else:
            self._member.stop()

    async def _commit(self, timeout: float | None) -> None:
        group = self._require_member().group
        group.check_commit(calling_task())
        await self._run(group.commit_all(self._deadline(timeout)))

    def _done(self, record: Record) -> None:
        self._require_member().group.done(record, self._session.clock())

    async def _committed(self) -> dict[TopicPartition, int]:
        name = self._require_member().group.options.group
        return await self._run(committed_offsets(self._session, name, self._deadline()))

    def _health(self) -> ConsumerHealth:
        if self._member is None:
            return standalone_health(self._core, self._unreachable)
        group = self._member.group
        return member_health(group.membership, group.status, self._session.clock())
