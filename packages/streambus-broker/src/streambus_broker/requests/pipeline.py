"""The request pipeline: every request, on every listener, passes through these stages.

    decode -> authenticate -> authorise -> quota -> trace -> handle -> encode

`Connection` counts the requests, and measures their total time over all stages.

Rules:

- A handler takes the `Call` and the decoded message. It returns the response's message, or a
  coroutine that computes it. To defer the response, the handler creates and keeps a
  `DeferredResponse`, and returns None. It also returns None if the request asks for no response.
- A handler's error fails only its own request. A `RefusedError` is answered with its code. Any
  other error is logged, and answered with INTERNAL.
- The stages before the handler see every resource that a request names.
- A Kafka produce request is authorized before its batches are unpacked, with `authorise_one`. It
  needs `dispatch` only for quotas and tracing, or if it has yielded since then.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any

from streambus_broker.clocks import perf_counter
from streambus_broker.controller.quotas import HANDLER
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.network.abandonment import start_change
from streambus_broker.network.api_versions import VERSIONS_MAX
from streambus_broker.network.calls import (
    DEFERRED,
    Call,
    DeferredResponse,
    TimeSlice,
    encode_generic,
    encode_incrementally,
)
from streambus_broker.network.connection import ApiStats, Route
from streambus_broker.network.peer_order import PeerOrder
from streambus_broker.network.refusals import PERSISTENT, Refusal, refused_login
from streambus_broker.network.scheduler import time_steps
from streambus_broker.network.starting import refusal_to_send
from streambus_broker.requests.authorizer import CLUSTER, Callers, Operation
from streambus_broker.requests.meters import BYTES_IN, CHANGES, MUTATING_APIS, MUTATIONS
from streambus_protocol import (
    ACKS_NONE,
    APIS,
    ApiKey,
    ErrorCode,
    NamedTuple,
    ProtocolError,
    decode_message,
)

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping

    from streambus_broker.controller.state import ClusterState
    from streambus_broker.network.calls import Meter
    from streambus_broker.network.connection import Connection
    from streambus_broker.network.server import DataServer
    from streambus_broker.requests.authorizer import (
        GrantAuthorizer,
        IsVisible,
        Resource,
    )
    from streambus_broker.requests.meters import Meters
    from streambus_broker.security.audit import AuditLog

    Serve = Callable[[Connection, int, int, bytes], bytes | None]
    DescribeChanges = Callable[[], Mapping[str, Any] | None]

WRITER_PAUSE_MS_MAX = 10_000
"""The longest pause for a throttled client that writes or changes something."""
_COORDINATOR_CHANGES = frozenset(
    {ApiKey.ALTER_GROUP, ApiKey.CREATE_QUEUE, ApiKey.REDRIVE_QUEUE, ApiKey.ABORT_TRANSACTION}
)
"""The administrative changes that write to the coordination log, instead of proposing metadata."""
_TASKS_MAX = 1_000
"""The limit on concurrent handler tasks; further requests get TOO_BUSY."""
_PENDING_GUARANTEED = 16
"""A connection with fewer pending requests than this is exempt from the limit on tasks.

This keeps other clients from starving the connection by using up the limit.
"""


class ApiHandler(NamedTuple):
    """An entry of the API table: one API's handler, access rules and response encoder.

    Attributes:
        callers: Who may call the API.
        api: The API key.
        handle: The handler.
        operation: The operation that the caller must be granted.
        resources: Lists the resources that a request names.
        changes: Describes a request's change for the audit log (`requests.audit_diff`); None if
            the API is not audited. It has no default, so that each row makes the decision.
        encode: Builds the response's frame.
        shown: Filters a response down to what the caller may see (`requests.visibility`).
        fast_path: Wraps the pipeline's handler in a fast path.
        is_urgent: Whether a client's latency depends on this API. The broker busy-polls after an
            urgent request (`network.busy_poll`), and may delay other requests to serve them in
            batches (`network.coalescing`).
        narrow: Returns the more specific operation to authorize for a request, where ACLs are
            finer-grained than ``operation``.
        also_needs: Lists a native request's further permissions. A handler cannot check them for a
            request that the console forwards, because its caller is then a broker.
        handle_part: Serves a request with both allowed and forbidden topics, given the errors of
            the forbidden ones. Without it, such a request fails as a whole.
    """

    callers: Callers
    api: ApiKey
    handle: Callable[[Call, Any], Any]
    operation: Operation
    resources: Callable[[Any], Iterable[Resource]]
    changes: Callable[[Any, ClusterState], Mapping[str, Any] | None] | None
    encode: Callable[[Any, Call], bytes] = encode_generic
    fast_path: Callable[[Serve], Serve] | None = None
    shown: Callable[[Any, Any, IsVisible], Any] | None = None
    is_urgent: bool = True
    narrow: Callable[[Any], Operation] | None = None
    also_needs: Callable[[Any], Iterable[tuple[Operation, Resource]]] | None = None
    handle_part: Callable[[Call, Any, Mapping[str, RefusedError]], Any] | None = None


def _audit_outcome(response: Any) -> str:
    """The outcome of a change: ``ok``, or the first error in its response."""
    parts = getattr(response, "topics", None)
    for each in parts if isinstance(parts, tuple) else (response,):
        if getattr(each, "error", 0):
            return str(each.detail or ErrorCode(each.error).name)
    code = getattr(response, "error_code", 0)
    return f"Kafka's error {code:d}" if code else "ok"


class Pipeline:
    """Takes every request through the stages, from decoding to encoding.

    Args:
        server: The server that dispatches requests to this pipeline.
        state: The cluster metadata, whose changes the audit log describes.
        rows: The API table, with one entry for each API that is served.

    Attributes:
        rows: How each API is served.
        stats: API name (lower case) → counters; a Kafka API's are created on first use.
        meters: Count the callers' usage; None while there are no quotas.
        has_authorizer: Whether authorization is enabled.
        check_current: Called before each audited change; rejects the change while the access rules
            may be stale.
        confirm_majority: Awaited before each of the `_COORDINATOR_CHANGES`.
    """

    def __init__(self, server: DataServer, state: ClusterState, rows: Iterable[ApiHandler]) -> None:
        self.rows = tuple(rows)
        self.stats: dict[str, ApiStats] = defaultdict(ApiStats)
        self.check_current: Callable[[Call, Any], None] = lambda _call, _message: None
        self.confirm_majority: Callable[[], Awaitable[None]] | None = None
        self.meters: Meters | None = None
        self.has_authorizer = False
        self._server = server
        self._state = state
        self._authorizer: GrantAuthorizer | None = None
        self._tasks: dict[asyncio.Task[None], Connection] = {}
        self._peer_order = PeerOrder()
        self._by_api = {row.api: self._guard(row) for row in self.rows}
        for row in self.rows:
            stats = self.stats[row.api.name.lower()]
            serve = self._build_handler(row)
            if row.fast_path is not None:
                serve = row.fast_path(serve)
            for version in range(APIS[row.api].version_min, VERSIONS_MAX[row.api] + 1):
                route = Route(row.api, version, serve, stats, is_urgent=row.is_urgent)
                server.routes[row.api << 8 | version] = route

    @property
    def task_count(self) -> int:
        """The number of running handler tasks."""
        return len(self._tasks)

    def set_authorizer(self, rules: GrantAuthorizer | None) -> None:
        """Apply these rules from the next request on; None disables authorization."""
        self._authorizer, self.has_authorizer = rules, rules is not None
        self._server.access_version += 1

    def set_meters(self, meters: Meters | None) -> None:
        """Apply quotas, and check each connection's next request in full.

        Call this whenever quotas, grants or ACLs change.
        """
        self.meters = meters
        self._server.access_version += 1

    def enable_tracing(self) -> None:
        """Disable the fast paths, so that every request has a span."""
        self._server.uses_fast_paths = False
        self._server.access_version += 1  # ends the existing ones

    # --- the stages ----------------------------------------------------------------------------

    def _guard(self, row: ApiHandler) -> ApiHandler:
        """Keep a handler from serving abandoned requests: see `PendingChange` and `PeerOrder`."""

        def handle(call: Call, message: Any) -> Any:
            return self._run_if_awaited(partial(row.handle, call, message))

        def handle_in_order(call: Call, message: Any) -> Any:
            is_current = self._peer_order.admit(call.connection, message)
            return row.handle(call, message) if is_current else None

        if row.callers is Callers.BROKER:
            return row._replace(handle=handle_in_order)
        return row._replace(handle=handle) if row.api in _COORDINATOR_CHANGES else row

    async def _run_if_awaited(self, work: Callable[[], Awaitable[Any]]) -> Any:
        await start_change(self.confirm_majority)
        return await work()

    def _build_handler(self, row: ApiHandler) -> Serve:
        """Make the function that serves an API."""
        api, encode = row.api, row.encode
        request_type = APIS[api].request

        def serve(
            connection: Connection, version: int, correlation_id: int, body: bytes
        ) -> bytes | None:
            message = decode_message(request_type, body, version)
            call = Call(connection, api, version, correlation_id, body, encode)
            return self.dispatch(call, message)

        return serve

    def dispatch(self, call: Call, message: Any, named: Any = None) -> bytes | None:
        """Run a decoded request through the remaining stages, from authentication to encoding.

        Args:
            call: The request in flight.
            message: The decoded request, for the handler.
            named: The request to authorise, if it names more resources than ``message``.

        Returns:
            The response's frame; None if it is deferred, or if there is none.

        Raises:
            RefusedError, ProtocolError: The request as a whole is refused.
        """
        row, server = self._by_api[call.api], self._server
        if self._authorizer is not None:
            try:
                self._check_request_access(
                    self._authorizer, row, call, message if named is None else named
                )
            except RefusedError as error:
                row = self._for_allowed_part(self._authorizer, row, call, message, error)
        if self.meters is not None:
            message = self._charge_request(self.meters, row, call, message)
        if (
            server.audit is not None
            and row.changes
            and row.changes(message, self._state) is not None
        ):
            self.check_current(call, message)
            work = partial(self._handle, row, call, message)
            response: Any = self._run_audited(
                server.audit, call, partial(row.changes, message, self._state), work
            )
        elif server.tracer is None and call.meter is None:
            response = row.handle(call, message)
        else:
            response = self._handle(row, call, message)
        if response is None:
            return None
        if row.shown is not None:
            response = self.filter_response(call, message, response)
        if type(response) is CoroutineType:
            self.respond_async(call, response)
            return None
        return None if call.defer(response) else call.finish(response)

    def _handle(self, row: ApiHandler, call: Call, message: Any) -> Any:
        """Call the handler within the tracer's span, and charge its time to the quota."""
        tracer, meter = self._server.tracer, call.meter
        began_s = perf_counter()
        with nullcontext() if tracer is None else tracer.handler_span(row.api):
            response = row.handle(call, message)
        if meter is not None:
            now_s = self._server.loop.time()
            meter.charge(HANDLER, perf_counter() - began_s, now_s)
            if row.api is ApiKey.PRODUCE and message.acks == ACKS_NONE:  # there is no response
                call.impose_throttle(meter.throttle_time_ms(now_s))
            elif row.api in MUTATING_APIS:
                return self._count_mutations(row, call, message, lambda: response)
        return response

    async def _count_mutations(
        self, row: ApiHandler, call: Call, message: Any, work: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Run a change, and charge the partitions that it creates or deletes."""
        meters, meter = self.meters, call.meter
        if meters is None or meter is None:
            return await work()
        topics = {each.name for each in row.resources(message)}
        before = meters.partition_count(topics)
        try:
            return await work()
        finally:
            count = abs(meters.partition_count(topics) - before)
            meter.charge(MUTATIONS, count, self._server.loop.time())

    @staticmethod
    async def _run_audited(
        audit: AuditLog, call: Call, describe: DescribeChanges, work: Callable[[], Any]
    ) -> Any:
        """Apply a change, with audit log entries before and after it.

        Raises:
            RefusedError: The log cannot be written; nothing was changed. The handler's errors also
                propagate.
        """
        caller, name = call.connection.principal, call.api.name.lower()
        number = audit.begin_change(caller, call.connection.address, name, describe() or {})
        await audit.sync()
        result = "it has failed"
        try:
            response = work()
            if type(response) is CoroutineType:
                response = await response
            result = _audit_outcome(response)
        except (RefusedError, UncertainError) as error:
            result = str(error)
            raise
        finally:
            audit.end_change(number, result, describe() or {})
        return response

    def filter_response(self, call: Call, message: Any, response: Any) -> Any:
        """Filter a ready or pending response down to the parts that the caller may see."""
        rules, shown = self._authorizer, self._by_api[call.api].shown
        if rules is None or shown is None:
            return response
        is_visible = partial(rules.is_visible, call.connection)
        if type(response) is not CoroutineType:
            return shown(message, response, is_visible)

        async def find() -> Any:
            return shown(message, await response, is_visible)

        return find()

    def authorize_request(self, call: Call, named: Any) -> None:
        """Authorize a request that the Kafka listener serves without a native handler.

        Each change of that request has to go through `execute_change`.

        Raises:
            RefusedError: The caller is not authorized.
        """
        row = self._by_api[call.api]
        if self._authorizer is not None:
            self._check_request_access(self._authorizer, row, call, named)
        if self.meters is not None:
            self._charge_request(self.meters, row, call, named)

    async def execute_change(
        self,
        call: Call,
        message: Any,
        work: Callable[[], Awaitable[Any]],
        tell: DescribeChanges | None = None,
    ) -> Any:
        """Authorise and audit one part of an admitted request; return the result of ``work``.

        Args:
            call: The request in flight.
            message: The native request that is equivalent to this part of the request.
            work: Performs the change.
            tell: Describes the changed state, if there is no equivalent native request.

        Raises:
            RefusedError: The caller is not authorized, or the audit log cannot be written; nothing
                was changed. Errors of ``work`` also propagate.
        """
        row, audit = self._by_api[call.api], self._server.audit
        if self._authorizer is not None:
            self._check_request_access(self._authorizer, row, call, message)
        if row.api in MUTATING_APIS:
            work = partial(self._count_mutations, row, call, message, work)
        elif row.api in _COORDINATOR_CHANGES:
            work = partial(self._run_if_awaited, work)
        if audit is not None and row.changes is not None:
            tell = tell or partial(row.changes, message, self._state)
            if tell() is not None:
                self.check_current(call, message)
                return await self._run_audited(audit, call, tell, work)
        return await work()

    def authorise_one(
        self, connection: Connection, api: ApiKey, operation: Operation | None, resource: Resource
    ) -> RefusedError | None:
        """Authorize an API on one resource; return the error, or None if allowed.

        If ``operation`` is given, it is checked instead of the API's default operation.
        """
        row, authorizer = self._by_api[api], self._authorizer
        assert authorizer is not None, "called only if authorization is enabled"
        try:
            self._check_access(authorizer, row, connection, operation or row.operation, (resource,))
        except RefusedError as error:
            return error
        return None

    def _for_allowed_part(
        self, rules: GrantAuthorizer, row: ApiHandler, call: Call, message: Any, first: RefusedError
    ) -> ApiHandler:
        """Return a row that serves only the allowed topics; ``first`` is already audited.

        Raises:
            RefusedError: The request as a whole is refused.
        """
        handle_part = row.handle_part
        if handle_part is None or first.code != ErrorCode.NOT_ALLOWED:
            raise first
        connection, topics = call.connection, dict.fromkeys(row.resources(message))
        refused = [each for each in topics if not rules.is_visible(connection, each, row.operation)]
        # A client with acks=0 reads no error. Closing its socket would then reset the connection,
        # and discard its last allowed requests.
        has_response = row.api is not ApiKey.PRODUCE or message.acks != ACKS_NONE
        if not refused or (has_response and len(refused) == len(topics)):
            raise first
        errors = {refused[0].name: first}
        for each in refused[1:]:
            errors[each.name] = self.authorise_one(connection, row.api, None, each) or first
        return row._replace(handle=lambda call, message: handle_part(call, message, errors))

    def _check_request_access(
        self, rules: GrantAuthorizer, row: ApiHandler, call: Call, message: Any
    ) -> None:
        """Apply `_check_access` to every resource of a request."""
        operation = call.operation or (row.narrow(message) if row.narrow else row.operation)
        self._check_access(rules, row, call.connection, operation, row.resources(message))
        if row.also_needs is not None and call.operation is None:
            for further, resource in row.also_needs(message):
                self._check_access(rules, row, call.connection, further, (resource,))

    def _check_access(
        self,
        rules: GrantAuthorizer,
        row: ApiHandler,
        connection: Connection,
        operation: Operation,
        resources: Iterable[Resource],
    ) -> None:
        """Authenticate and authorise; write any refusal to the audit log.

        Raises:
            RefusedError: The caller is not authorized.
        """
        resource = None
        try:
            rules.authenticate(connection, row.callers)
            for resource in resources:
                rules.authorise(connection, operation, resource)
        except RefusedError as error:
            if error.code == ErrorCode.NOT_AUTHENTICATED and not connection.sasl.has_session:
                connection.record_refusal(refused_login(error.detail, PERSISTENT))
            # Health checks and listings try to describe the cluster, and otherwise show less.
            elif (operation, resource) != (Operation.DESCRIBE, CLUSTER):
                name = " ".join(resource or CLUSTER).rstrip()
                connection.record_refusal(Refusal(name, error.code, error.detail))
            audit = self._server.audit
            if audit is not None:
                requested = " ".join((row.api.name.lower(), *(resource or ()))).rstrip()
                audit.log_event("refusal", connection.principal, connection.address, requested)
            raise

    def meter_of(self, connection: Connection, api: ApiKey | None = None) -> Meter | None:
        """The meter for a connection's requests, or those of one API; None if no quota applies."""
        return None if self.meters is None else self.meters.meter(connection, api)

    def charge_time(self, connection: Connection, began_s: float | None) -> None:
        """Charge a listener's work since any ``began_s`` (`perf_counter`) to the handler quota."""
        if began_s is not None and (meter := self.meter_of(connection)) is not None:
            meter.charge(HANDLER, perf_counter() - began_s, self._server.loop.time())

    async def _metered(self, meter: Meter, work: Coroutine[Any, Any, Any]) -> Any:
        """Await a handler, and charge the time that it runs, but not its waits, to the quota."""
        now_s = self._server.loop.time
        return await time_steps(work, perf_counter, lambda s: meter.charge(HANDLER, s, now_s()))

    def _charge_request(self, meters: Meters, row: ApiHandler, call: Call, message: Any) -> Any:
        """Charge a request to the caller's quotas; return it, limited to the size they allow."""
        call.meter = meter = meters.meter(call.connection, row.api)
        if meter is not None:
            now_s = self._server.loop.time()
            meter.charge(BYTES_IN, call.size_bytes, now_s)
            if row.changes is not None:
                meter.charge(CHANGES, sum(1 for _ in row.resources(message)), now_s)
            if row.changes is not None or row.api is ApiKey.PRODUCE:
                call.pause_ms_max = WRITER_PAUSE_MS_MAX  # group members neither write nor alter
            if row.api is ApiKey.FETCH and getattr(message, "bytes_max", 0) > meter.fetch_bytes_max:
                size = int(meter.fetch_bytes_max)
                return message._replace(bytes_max=size, bytes_min=min(size, message.bytes_min))
        return message

    # --- asynchronous handlers -----------------------------------------------------------------

    def respond_async(self, call: Call, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Compute the response in a task.

        Raises:
            RefusedError: Too many handler tasks are running.
        """
        if len(self._tasks) >= _TASKS_MAX and call.connection.pending >= _PENDING_GUARANTEED:
            coroutine.close()
            raise RefusedError(ErrorCode.TOO_BUSY, ErrorCode.TOO_BUSY.advice)
        task = self._server.loop.create_task(self._respond(DeferredResponse(call), call, coroutine))
        self._tasks[task] = call.connection
        self._server.task_started(call.connection)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._server.task_ended(self._tasks.pop(task))

    async def _respond(
        self, deferred: DeferredResponse, call: Call, coroutine: Coroutine[Any, Any, Any]
    ) -> None:
        try:
            meter, row = call.meter, self._by_api.get(call.api)
            may_change = row and (row.changes or row.api is ApiKey.SCHEMAS)  # which audits itself
            with call.connection.guard_change(call.correlation_id) if may_change else nullcontext():
                work = coroutine if meter is None else self._metered(meter, coroutine)
                response = await self._server.scheduler.charged(call.connection.flow, work)
            if response is DEFERRED:
                deferred.drop()
                return
            await encode_incrementally(
                response, call, TimeSlice(self._server, self._server.steady_s)
            )
            deferred.respond(response)
        except RefusedError as error:
            call.connection.record_error(error, call.resource)
            is_caught_up = self._server.is_caught_up()
            deferred.respond_error(*refusal_to_send(error, is_caught_up=is_caught_up))
        except ProtocolError as error:
            call.connection.record_error(error, call.resource)
            deferred.respond_error(error.code, str(error))
        except UncertainError as error:
            deferred.respond_error(ErrorCode.REQUEST_TIMED_OUT, str(error))
        except Exception as error:  # noqa: BLE001 - one bad request must not affect others
            self._server.log_unexpected(call.api, error)
            deferred.respond_error(ErrorCode.INTERNAL, ErrorCode.INTERNAL.advice)
