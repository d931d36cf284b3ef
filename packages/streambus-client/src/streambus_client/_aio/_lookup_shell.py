"""The I/O of the async lookup client, whose concurrent calls share requests.

Rules:
    1. A call joins only a request that has not been sent yet. So the leader receives its key after
       the call began, and the response is never older than the call.
    2. A client task sends each shared request. Every caller waits with its own time limit, and
       cancelling a caller affects no other.
    3. Keys share a request only if they would fail or wait together: they have the same topic, and
       the same partition if the leader may hold the request.
    4. On an idle connection, the caller writes its request itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from streambus_client._aio._driver import AsyncClient
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._aio._primitives import checkpoint
from streambus_client._aio._signal import Signal
from streambus_client._tracebacks import own_copy, without_frames
from streambus_client.errors import (
    ClientError,
    ConnectionLostError,
    RecordTooLargeError,
    RequestTimedOutError,
)
from streambus_protocol import ErrorCode, LookupRequest, LookupResponse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable

    from streambus_client._aio._tasks import BackgroundTasks, Job
    from streambus_client._network.operations import Call, Operation, Session

    _LeaderCheck = Callable[[], Awaitable[bool]] | None

T = TypeVar("T")
_KEYS_MAX = 256
"""A request's first key waits for its last, which takes a broker some milliseconds."""
_SHARED_KEY_BYTES_MAX = 1024
"""Longer keys are sent alone, so that shared requests stay small."""
_RESPONSE_FULL = int(ErrorCode.TOO_BUSY)
_new_tuple: Any = tuple.__new__


class _SharedRequest:
    """The calls that share one request, and its outcome."""

    def __init__(self, first: Call) -> None:
        self.calls = [first]
        self.job: Job | None = None
        self.response: Any = None
        self.error: ClientError | None = None
        self.ended = Signal()

    def merged(self) -> Call:
        """One call with all keys, which lasts for as long as any caller waits."""
        first = self.calls[0]
        request = first.request
        if type(request) is LookupRequest:
            request = request._replace(keys=tuple([each.request[0][0] for each in self.calls]))
        return first._replace(
            request=request,
            timeout_s=max([each.timeout_s for each in self.calls]),
            total_s=max([each.total_s for each in self.calls]),
        )

    def end(self, error: ClientError) -> None:
        """Wake the callers; they get the error, unless the request has an outcome."""
        if self.response is None and self.error is None:
            self.error = error
        self.ended.notify()


class _SharingPool(AsyncConnectionPool):
    """Merges concurrent lookups, and sends equal requests for metadata or schemas only once."""

    def __init__(self, session: Session, tasks: BackgroundTasks) -> None:
        super().__init__(session, tasks)
        self._joinable: dict[Hashable, _SharedRequest] = {}
        self._unsent: dict[_SharedRequest, Hashable] = {}
        tasks.on_cancelled = self._end_cancelled

    async def call(self, call: Call, gives_up: _LeaderCheck = None) -> Any:
        """Send a call's request, alone or with others; return the caller's part of the response."""
        request = call.request
        deadline = self._session.clock() + call.total_s
        if type(request) is not LookupRequest:
            shared = self._join((call.address, repr(request)), call, gives_up)  # some have dicts
            return await self._wait(shared, call, deadline)
        [query], wait_ms, *_ = request
        is_short = len(query.key) <= _SHARED_KEY_BYTES_MAX
        connection = self.ready(call.address)
        if is_short and not wait_ms and connection is not None and connection.is_idle:
            return await connection.call_now(request, call.timeout_s, call.total_s, gives_up)
        kind = (call.address, query.topic, wait_ms and (wait_ms, query.partition))
        while True:
            shared = self._join(kind if is_short else object(), call, gives_up)
            index = len(shared.calls) - 1
            try:
                throttle_ms, records, *_ = await self._wait(shared, call, deadline)
            except RecordTooLargeError:  # the broker has a small request_bytes_max
                if len(shared.calls) == 1:
                    raise
                is_short = False
                continue
            own = records[index : index + 1] if len(records) == len(shared.calls) else ()
            was_crowded_out = index and own and own[0].error == _RESPONSE_FULL
            if throttle_ms or not was_crowded_out:
                return _new_tuple(LookupResponse, (throttle_ms, own))

    def _join(self, kind: Hashable, call: Call, gives_up: _LeaderCheck) -> _SharedRequest:
        shared = self._joinable.get(kind)
        if shared and shared.job and self._tasks.is_running(shared.job):
            shared.calls.append(call)
            if len(shared.calls) == _KEYS_MAX:
                del self._joinable[kind]
            return shared
        shared = self._joinable[kind] = _SharedRequest(call)
        self._unsent[shared] = kind
        shared.job = self._tasks.start(self._send, shared, gives_up)
        return shared

    async def _wait(self, shared: _SharedRequest, call: Call, deadline: float) -> Any:
        if not await shared.ended.wait(max(deadline - self._session.clock(), 0.0)):
            raise RequestTimedOutError(f"{call.address} did not respond in time")
        if shared.error is not None:
            raise own_copy(shared.error)
        return shared.response

    async def _send(self, shared: _SharedRequest, gives_up: _LeaderCheck) -> None:
        if shared.job is None:  # an eager task factory has run this before other calls could join
            await checkpoint()
        self._seal(shared)
        call = shared.merged()
        try:
            shared.response = await super().call(call, gives_up)
        except ClientError as error:
            shared.error = without_frames(error)
        finally:
            shared.end(ConnectionLostError(str(call.address), "the request was interrupted"))

    def _seal(self, shared: _SharedRequest) -> None:
        """Let no more calls join a request."""
        kind = self._unsent.pop(shared)
        if self._joinable.get(kind) is shared:
            del self._joinable[kind]

    def _end_cancelled(self) -> None:
        """Let the callers retry whose task the application has cancelled before it began."""
        for shared in list(self._unsent):
            if shared.job and not self._tasks.is_running(shared.job):
                self._seal(shared)
                shared.end(ConnectionLostError("the brokers", "the request was interrupted"))

    async def close(self) -> None:
        """Close every connection, and wake the callers whose requests have not been sent."""
        for shared in self._unsent:
            shared.end(ConnectionLostError("the brokers", "the client was closed"))
        await super().close()


class AsyncLookupShell(AsyncClient):
    """The part of the lookup client that is written by hand for tasks."""

    _pool_type = _SharingPool

    def _run_until(self, operation: Operation[T], _deadline: float) -> Awaitable[T]:
        """Execute an operation that has this deadline; the pool ends each of its waits in time."""
        return self._run(operation)
