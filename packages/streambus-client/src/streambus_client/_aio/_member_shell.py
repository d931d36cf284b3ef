"""The parts of a group member that are specific to tasks: close, iteration, cancellation."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self, TypeVar

import anyio

from streambus_client._aio._member import AsyncMemberClient
from streambus_client._aio._signal import Wakeup
from streambus_client._compat import AsyncConsumerAliases
from streambus_client.errors import (
    ClientClosedError,
    ClientError,
    OtherProcessError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._aio._heartbeats import AsyncHeartbeats
    from streambus_client._group.core import GroupCore
    from streambus_client._types import Record

T = TypeVar("T")


class AsyncMemberShell(AsyncMemberClient, AsyncConsumerAliases):
    """Completes the shared member for tasks."""

    async def _on_exit(self, exc_type: type[BaseException] | None) -> None:  # noqa: ARG002 - either way
        """Commit processed offsets and leave the group, even if the block raised an exception."""
        if self._member is not None and not self._closed:
            with anyio.CancelScope(shield=True), suppress(ClientClosedError, OtherProcessError):
                if (running := self._worker_loops) is not None:
                    self._stop()
                    timeout_s = self._session.options.request_timeout_s
                    await self._run_ended.wait(
                        timeout_s + (running.workers.options.stop_timeout or 0.0)
                    )
                await self._member.part()

    async def close(self) -> None:
        """Commit processed offsets, leave the group, and close the connections. Idempotent.

        During ``run`` the workers first finish the records in progress; then ``run`` returns.
        If called from another task, ``close`` waits for ``run`` to return, up to its stop timeout
        plus the request timeout. If called from a record handler, ``close`` returns immediately,
        and ``run`` closes the consumer.
        """
        if self._worker_loops is not None and self._worker_loops.called_from_run():
            self._closes_after_run = True
            self._stop()
        else:
            await self.__aexit__(None, None, None)

    def __aiter__(self) -> Self:
        """Iterate over records until ``stop``. No record is lost by ``break``."""
        self._on_loop_start()
        return self

    async def __anext__(self) -> Record[Any, Any]:
        member = self._member
        if member is not None:
            self._check_open()
            self._check_not_running()
        while True:
            record = await (self._next_record() if member is None else self._next_in_group(member))
            if record is None:
                self._on_loop_end()
                raise StopAsyncIteration
            if self._is_plain:
                return record
            records = [record]
            try:
                if await self._decode_taken(records):
                    return records[0]
            except BaseException:
                if records:
                    self._redeliver(records)
                raise

    async def _next_in_group(self, member: AsyncHeartbeats) -> Record | None:
        """Wait for the next record, and return it; None after ``stop``."""
        group, now = member.group, self._session.clock()
        if now < self._yield_at and not (self._core.stopped or group.has_updates()):
            group.on_poll(now)  # the usual case: nothing is awaited
            record = self._take(group, group.take_one, now)
            if record is not None:
                return record
        return await self._poll_group(member, group.take_one, None, stoppable=True)

    async def _fetch_while_idle(self, group: GroupCore, deadline: float) -> None:
        core = self._core
        wakeup = Wakeup(self._arrived)
        group.wake = wakeup.set
        await self._fetch_once(
            deadline, lambda: wakeup.is_set or core.stopped or core.fetcher.has_records()
        )

    async def _take_and_prefetch(
        self, group: GroupCore, take: Callable[[float], T], timeout: float | None
    ) -> T:
        now = self._session.clock()
        group.membership.on_poll(now)  # a program that waits here is not stalled
        group.sync_positions()
        if self._core.fetcher.has_records() and self._core.fetcher.should_prefetch(timeout):
            await self._send_fetches()
            now = self._session.clock()
        return self._take(group, take, now)  # no later await: it may be cancelled

    def _take(self, group: GroupCore, take: Callable[[float], T], now: float) -> T:
        """Take records; if a signal handler raises meanwhile, they are delivered again."""
        self._core.fetcher.undo.clear()
        try:
            return take(now)
        except ClientError:  # our own errors leave a consistent state
            raise
        except BaseException as error:
            group.recover(now)
            self._rewind_if_interrupted(error)
            raise
        finally:
            group.is_delivering = False
