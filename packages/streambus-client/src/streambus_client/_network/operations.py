"""Client operations that take several requests, as generators without I/O.

An operation yields ``Call`` and ``Pause``. An I/O layer, blocking or async, executes each step, and
sends the response or throws the ``ClientError`` into the generator. So retries, deadlines and the
search for a leader are written once, and tested without sockets.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Generator, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from streambus_client._arguments import check_topic
from streambus_client._backoff import Backoff
from streambus_client._circuit import CircuitBreakers
from streambus_client._network.endpoints import Endpoints
from streambus_client._network.metadata import STALE_METADATA_CODES, ClusterView
from streambus_client._network.refusals import Refusals, is_refusal
from streambus_client._tracebacks import own_copy
from streambus_client._types import ClientHealth
from streambus_client._waits import WaitTracker
from streambus_client.errors import (
    BrokerUnreachableError,
    CertificateRefusedError,
    ClientError,
    ConnectionLostError,
    NotLeaderError,
    RequestTimedOutError,
    error_for,
    no_partition,
)
from streambus_protocol import (
    FAILOVER_S,
    LOGIN_TIMEOUT_S,
    ErrorCode,
    MetadataRequest,
    MetadataResponse,
    NamedTuple,
    SilenceTimer,
    Transfer,
)

if TYPE_CHECKING:
    from streambus_client._addresses import Address
    from streambus_client._options import ClientOptions
    from streambus_client._types import TopicPartition
    from streambus_client._wait_queue import Ticket


RESPONSE_TIMEOUT_S = 1.0
"""The initial response timeout for requests that a broker normally answers immediately.

A broker that exceeds it may be paused or partitioned, so the client tries other brokers. The
timeout doubles for the next attempt.
"""
OVERDUE_S = 0.3
"""The delay after which a response is overdue, and the client asks other brokers for the leader.

This check costs only one metadata request, so it always comes before abandoning the original
request, which could mean resending to a broker that is merely slow.
"""
LEADER_CHECK_PAUSE_S = 0.25
_STALLED_S = 2.0
"""The silence after which a transfer is overdue; longer than any pause between leader checks."""
NO_RESPONSE = (ConnectionLostError, RequestTimedOutError)
"""Errors that mean that the broker did not respond, rather than that it rejected the request."""
_LAST_CHECK_S = 0.05
"""With less time than this for a final attempt, the previous attempt's error is reported."""
_QUICK_CONNECTS = 4
_CONNECT_S = FAILOVER_S / _QUICK_CONNECTS


class ConnectionsBusyError(RequestTimedOutError):
    """A call's time ran out behind other calls of its client, to which the broker responded."""

    maybe_written = False


def connect_timeout_s(failures: int) -> float:
    """The timeout for connecting to a leader, in seconds, given the failures so far.

    A leader that is paused is replaced within the failover time. So the first attempts are short.
    Later attempts double the time, for slow networks.
    """
    wait_limit_s: float = _CONNECT_S * 2 ** min(max(failures - _QUICK_CONNECTS + 1, 0), 10)
    return wait_limit_s


def response_timeout_s(options: ClientOptions, failures: int, *, repeatable: bool) -> float:
    """The timeout for a leader's response, in seconds, given the failures so far.

    The timeout never exceeds the configured request timeout. It starts shorter if the request is
    safe to repeat, because a silent leader is soon replaced. It doubles with each attempt, for a
    leader that is only slow.
    """
    timeout_s: float = options.request_timeout_s
    return min(timeout_s, FAILOVER_S * 2 ** min(failures, 10)) if repeatable else timeout_s


class LeaderCheckSchedule:
    """The schedule of leader checks while a response is overdue.

    Checks are frequent for as long as a failover can take, and rarer afterwards. If the
    unresponsive broker is still the leader by then, it may only be slow, and the brokers that
    answer the checks may be slow too.

    Args:
        overdue_at: when the first check is due, in seconds.
    """

    __slots__ = ("_overdue_at", "at")

    def __init__(self, overdue_at: float) -> None:
        self._overdue_at = self.at = overdue_at

    def schedule_next(self, now: float) -> None:
        """Set ``at`` to the time of the next check."""
        often = now - self._overdue_at < FAILOVER_S
        self.at = now + (LEADER_CHECK_PAUSE_S if often else RESPONSE_TIMEOUT_S)


class ResponseWait:
    """The timers of one pending response. Times are in seconds.

    Args:
        now: when the wait begins.
        reads: the connection's `ConnectionCore.reads` at that time.
        timeout_s: the longest allowed silence.
        overdue_s: the time until the first leader check.
        deadline: when to give up, even if the transfer is making progress.

    Attributes:
        leader_checks: their schedule, which progress postpones.
    """

    __slots__ = ("_silence", "deadline", "leader_checks")

    def __init__(
        self, now: float, reads: int, timeout_s: float, overdue_s: float, deadline: float = math.inf
    ) -> None:
        self._silence = SilenceTimer(timeout_s, now, reads, max(overdue_s - OVERDUE_S, 0.0))
        self.deadline = deadline
        self.leader_checks = LeaderCheckSchedule(now + overdue_s)

    @property
    def check_at(self) -> float:
        """When `has_expired` must be called next."""
        return min(self._silence.check_at, self.leader_checks.at, self.deadline)

    @property
    def has_progressed(self) -> bool:
        """Whether the last call of `has_expired` found progress."""
        return self._silence.has_progressed

    def has_expired(self, now: float, transfer: Transfer) -> bool:
        """Record the connection's progress, and return whether the request has timed out."""
        is_silent = self._silence.has_expired(now, transfer)
        if self._silence.has_progressed:
            self.leader_checks = LeaderCheckSchedule(max(now + _STALLED_S, self.leader_checks.at))
        return is_silent or now >= self.deadline

    def on_leader_check(self, now: float) -> None:
        """Schedule the next leader check. The time that this one waited is no process pause."""
        waited_until = min(now, self.leader_checks.at + FAILOVER_S)
        self._silence.check_at = max(self._silence.check_at, waited_until)
        self.leader_checks.schedule_next(now)


class Call(NamedTuple):
    """Send ``request`` to ``address`` and return the response message.

    The I/O layer raises ``ConnectionLostError``, ``RequestTimedOutError``,
    ``ProtocolViolationError``, or the broker's request-level error. If ``answered`` is false, the
    I/O layer returns None without waiting for a response (a produce request with ``acks=0``). If
    there is no connection yet, connecting may take ``connect_s`` at most, and never longer than the
    configured connect timeout.

    ``timeout_s`` limits silence: see ``SilenceTimer``. ``total_s`` limits the whole wait for the
    response, and carries the caller's deadline.

    While the response is overdue, the I/O layer runs ``leader_check`` on the schedule of
    ``LeaderCheckSchedule``. If the check returns True, the I/O layer stops waiting and closes the
    connection. ``holds_s`` is how long the broker may intentionally delay the response, as in a
    long poll. The response becomes overdue shortly after that time.

    A request that ``is_optional`` does not keep a connection open on which a later one timed out.
    """

    address: Address
    request: tuple[Any, ...]
    timeout_s: float
    answered: bool = True
    connect_s: float = math.inf
    leader_check: LeaderCheck | None = None
    holds_s: float = 0.0
    total_s: float = math.inf
    is_optional: bool = False


class Pause(NamedTuple):
    """A step that tells the I/O layer to sleep before resuming the operation.

    The sleep ends early if ``ticket`` is notified.
    """

    seconds: float
    ticket: Ticket | None = None


class Parallel(NamedTuple):
    """Run operations concurrently; a list of their results or ``ClientError``s is returned."""

    operations: list[Operation[Any]]


T = TypeVar("T")
Operation: TypeAlias = Generator[Call | Pause | Parallel, Any, T]
LeaderCheck: TypeAlias = Callable[[], Operation[bool]]
"""A leader check, which returns whether to abandon an overdue request."""


class RetryDeadline:
    """The backoff between the attempts of one operation, until its deadline.

    Inside the ``with`` block, the session reports the wait and its reason.

    Args:
        session: the client's session.
        what: a description of the thing that is awaited.
        deadline: when to give up, in seconds of the session's clock.
    """

    __slots__ = ("_backoff", "_began", "_deadline", "_session", "_what")

    def __init__(self, session: Session, what: str, deadline: float) -> None:
        self._session = session
        self._what = what
        self._deadline = deadline
        self._backoff: Backoff | None = None  # most operations need none
        self._began = session.clock()

    def __enter__(self) -> RetryDeadline:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._session.waits.finish(self._what)
        if kind is None:
            self._session.last_failure = None

    def pause(self, failure: ClientError) -> Operation[None]:
        """Wait after an attempt that failed.

        An attempt that begins at the deadline usually times out, which hides this failure and
        makes the outcome of a write unknown. A failure that is not retriable still gets that
        attempt, because the caller has yet to confirm it.

        Raises:
            ClientError: the failure, at the deadline, if no time is left for another attempt.
        """
        self._session.last_failure = own_copy(failure)
        left_s = self._deadline - self._session.clock()
        if left_s <= 0:
            raise own_copy(failure)
        reason: object = failure
        if isinstance(failure, BrokerUnreachableError):
            reason = "; ".join(f"{address}: {why}" for address, why in failure.reasons.items())
        self._session.waits.record(self._what, reason, self._began)
        self._backoff = self._backoff or self._session.backoff()
        pause_s = min(self._backoff.next_wait_s(), left_s)
        needed_s = min(_LAST_CHECK_S, (self._deadline - self._began) / 10)  # short calls retry too
        if failure.retriable and left_s - pause_s <= needed_s:
            yield Pause(left_s)
            raise own_copy(failure)
        yield Pause(pause_s)


class WriteOutcome:
    """Gives the error that leaves a ``with`` block the outcome of all attempts inside it.

    Attributes:
        maybe_written: whether an attempt so far may have taken effect.
    """

    maybe_written = False

    def __enter__(self) -> WriteOutcome:
        return self

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        if isinstance(error, ClientError) and error.maybe_written != self.maybe_written:
            raise error._with_outcome(maybe_written=self.maybe_written) from error.__cause__


class Session:
    """The state that the operations of one client share.

    Args:
        options: the client's options.
        clock: returns the monotonic time, in seconds.
        warn: called with each warning for the user; safe under the client's lock.
        info: like ``warn``, for the level INFO.

    Attributes:
        cluster: the cached metadata of brokers and topics.
        waits: tracks what the client is still waiting for after failures or late responses.
        circuits: the brokers' circuit breakers.
        refusals: the brokers that refuse credentials which have worked before.
        endpoints: tracks which resolved addresses of a host name do not respond.
        committed: whether the client reads only up to the last stable offset.
        auto_create_topics: whether metadata requests may auto-create topics, if brokers allow it.
        attempt_s: the timeout for connecting and receiving one response, in seconds; doubles while
            no broker responds.
        last_failure: why an operation last had to retry; None once one has succeeded.
    """

    def __init__(
        self,
        options: ClientOptions,
        clock: Callable[[], float],
        warn: Callable[[str], None] = lambda _: None,
        info: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.options = options
        self.clock = clock
        self.warn = warn
        self.info = info
        self.cluster = ClusterView(options.addresses, options.random)
        self.waits = WaitTracker(clock, warn)
        self.circuits = CircuitBreakers(self.backoff)
        self.refusals = Refusals(options.logins)
        self.endpoints = Endpoints()
        self.committed = False
        self.auto_create_topics = False
        self.attempt_s = FAILOVER_S
        self.last_failure: ClientError | None = None

    def use_clock(self, clock: Callable[[], float]) -> None:
        """Replace the clock with another that shows the same time."""
        self.clock = self.waits.clock = clock

    def health(self, buffered_bytes: int = 0) -> ClientHealth:
        """The client's view of its brokers' health. Safe from any thread."""
        return ClientHealth(self.circuits.states(self.clock()), self.waits.all(), buffered_bytes)

    def check_circuit(self, address: Address) -> None:
        """Call this before connecting; raises the broker's last failure if its circuit is open."""
        if (reason := self.circuits.rejection_reason(address, self.clock())) is not None:
            raise self.refusals.last(address) or ConnectionLostError(str(address), reason)

    def login_timeout_s(self, address: Address) -> float:
        """A login's time beyond the connect timeout. A repeated refusal is not worth a wait."""
        return 0.0 if self.options.login is None or address in self.refusals else LOGIN_TIMEOUT_S

    def on_connected(self, address: Address) -> None:
        """Record that a connection has opened, including its login."""
        self.cluster.note_connected(address)
        if self.options.security is not None:
            for each in self.refusals.on_success():
                self.circuits.record_success(each)

    def on_connect_failure(
        self, address: Address, error: ClientError, deadline: float, *, has_handshake: bool
    ) -> ClientError:
        """Record that a connection has failed to open; return the error to raise."""
        now = self.clock()
        is_unreachable = not has_handshake and now < deadline
        error = self.refusals.on_failure(address, error, now, is_unreachable=is_unreachable)
        if isinstance(error, NO_RESPONSE) and not has_handshake:
            self.cluster.explain(address, error)
        if isinstance(error, NO_RESPONSE) or address in self.refusals:
            self.circuits.record_failure(address, getattr(error, "reason", str(error)), now)
        else:
            self.circuits.cancel_trial(address)
        return error

    def backoff(self) -> Backoff:
        """A fresh backoff for one operation."""
        return Backoff(self.options.random, self.options.backoff)

    def slow_backoff(self) -> Backoff:
        """Create a slower retry backoff, for failures that may last longer than a failover."""
        return Backoff(self.options.random, self.options.backoff, quick_for_s=0.0)


def failure_of_all(
    session: Session, errors: Mapping[Address, ClientError], reasons: Mapping[str, str]
) -> ClientError:
    """The retriable error for a round of attempts that have failed at every broker.

    Args:
        session: the client's session.
        errors: each broker's last failure, which is retriable.
        reasons: for each address that was tried, the failure to report.

    Raises:
        CertificateRefusedError: a certificate is refused, and the client has never logged in.
    """
    refusals = {str(address): error for address, error in errors.items() if is_refusal(error)}
    for error in refusals.values():
        if not isinstance(error, ConnectionLostError):
            return error
    if not refusals:
        return BrokerUnreachableError(reasons)
    refused = CertificateRefusedError({k: getattr(x, "reason", "") for k, x in refusals.items()})
    refused.retriable = session.options.logins.has_worked
    if not refused.retriable:
        raise refused
    return refused


def request_any(
    session: Session, request: tuple[Any, ...], deadline: float, attempt_s_min: float = 0.0
) -> Operation[Any]:
    """Send a request to each broker in turn until one responds.

    With ``attempt_s_min``, an attempt that has begun continues past the deadline, until the broker
    has been silent for that many seconds.

    Returns:
        The response and the address that gave it.

    Raises:
        BrokerUnreachableError: no broker responded before the deadline. A client that has never
            reached its cluster tries every address before raising this error.
        CertificateRefusedError: certificate verification failed with every reachable broker.
        NotAllowedError: the login was refused; see `refusals` for when these two are retried.
        ClientError: a broker refused the request with an error that any broker would return.
    """
    reasons: dict[str, str] = {}
    errors: dict[Address, ClientError] = {}
    wait_limit_s = RESPONSE_TIMEOUT_S
    with RetryDeadline(session, "a broker", deadline) as retry:
        while True:
            for address in session.cluster.candidates():
                left_s = deadline - session.clock()
                if left_s <= 0 and reasons and session.cluster.cluster_id is not None:
                    break  # a timeout would close a good connection, or waste a TLS handshake
                attempt_s = max(min(left_s, wait_limit_s), attempt_s_min, 0.001)
                timeout_s = min(session.options.request_timeout_s, attempt_s)
                total_s = math.inf if attempt_s_min else max(left_s, timeout_s)
                try:
                    response = yield Call(address, request, timeout_s, total_s=total_s)
                except GeneratorExit:  # the call was cancelled; the next one asks another broker
                    session.cluster.note_response(address, came=False)
                    raise
                except ClientError as error:
                    if not error.retriable or isinstance(error, ConnectionsBusyError):
                        raise
                    session.cluster.note_response(address, came=False)
                    reason = getattr(error, "reason", str(error)).removeprefix(f"{address} ")
                    errors[address] = error
                    if left_s > _LAST_CHECK_S or str(address) not in reasons:
                        reasons[str(address)] = reason
                    continue
                session.cluster.note_response(address, came=True)
                session.attempt_s = RESPONSE_TIMEOUT_S
                return response, address
            failure = failure_of_all(session, errors, reasons)
            wait_limit_s *= 2
            session.attempt_s = min(2 * session.attempt_s, FAILOVER_S)
            yield from retry.pause(failure)


def check_login(session: Session) -> Operation[None]:
    """Try to log in, and raise if a broker refuses that; ignore other failures.

    Brokers delay refusals, so a lost connection may be all that a short call has seen of one.
    """
    try:
        yield from request_any(session, MetadataRequest(()), session.clock(), RESPONSE_TIMEOUT_S)
    except ClientError as error:
        if isinstance(error, CertificateRefusedError) or is_refusal(error):
            raise


def request_one(
    session: Session, address: Address, request: tuple[Any, ...], timeout_s: float
) -> Operation[Any]:
    """Send a read-only request to one broker, with a timeout of ``timeout_s`` seconds.

    If the connection is lost, the request is retried once, because the connection may already have
    been dead before the request.

    Raises:
        ClientError: as for ``Call``.
    """
    deadline = session.clock() + timeout_s
    try:
        return (yield Call(address, request, timeout_s, total_s=timeout_s))
    except ConnectionLostError:
        left_s = deadline - session.clock()
        if left_s <= _LAST_CHECK_S:
            raise
    return (yield Call(address, request, left_s, total_s=left_s))


def refresh_metadata(
    session: Session, topics: Iterable[str] | None, deadline: float, attempt_s_min: float = 0.0
) -> Operation[MetadataResponse]:
    """Refresh metadata through `request_any`; ``None`` requests all topics."""
    requested = None if topics is None else tuple(topics)
    request = MetadataRequest(requested, session.auto_create_topics)
    response, address = yield from request_any(session, request, deadline, attempt_s_min)
    session.cluster.apply(response, requested, address, session.clock())
    return response  # type: ignore[no-any-return]  # `request_any` returns any type of response


def confirm_missing(
    session: Session,
    partitions: Iterable[TopicPartition],
    deadline: float,
    attempt_s_min: float = 0.0,
) -> Operation[None]:
    """Confirm missing partitions with the controller, because other brokers may lag."""
    count_of = session.cluster.partition_count
    topics = {
        each.topic for each in partitions if each.partition >= (count_of(each.topic) or math.inf)
    }
    if topics and session.cluster.prefer_controller():
        yield from refresh_metadata(session, sorted(topics), deadline, attempt_s_min)


def refresh_leaders(
    session: Session, silent: Iterable[Address], topics: Iterable[str]
) -> Operation[None]:
    """Refresh these topics' leaders from brokers that have no overdue response."""
    for address in silent:
        session.cluster.note_response(address, came=False)
    with contextlib.suppress(ClientError):  # keep waiting, and check again later
        deadline = session.clock() + RESPONSE_TIMEOUT_S
        yield from refresh_metadata(session, topics, deadline, OVERDUE_S)


def has_leader_changed(
    session: Session, address: Address, partitions: Iterable[TopicPartition]
) -> Operation[bool]:
    """Whether an unresponsive broker has lost leadership of any of these partitions.

    Many callers may wait for the same broker. They share a recent result instead of asking again.
    """
    cluster = session.cluster
    partitions = tuple(partitions)
    names = sorted({where.topic for where in partitions})
    topics = cluster.needs_refresh(names, session.clock(), LEADER_CHECK_PAUSE_S / 2)
    if topics:
        yield from refresh_leaders(session, (address,), topics)
    if address not in cluster.brokers.values():
        return True
    leaders = map(cluster.leader, partitions)
    return any(node is not None and cluster.brokers[node] != address for node in leaders)


def leader_check_for(
    session: Session,
    address: Address,
    partitions: Iterable[TopicPartition],
    failures: int,
    *,
    repeatable: bool,
) -> LeaderCheck:
    """Build the check that decides whether to keep waiting for an overdue response."""
    if repeatable:
        return partial(has_leader_changed, session, address, partitions)
    return _DeadConnectionCheck(session, address, partitions, FAILOVER_S * 2 ** min(failures, 10))


class _DeadConnectionCheck:
    """Detects a dead connection while a request that is not safe to retry is in flight.

    A paused or slow broker responds on no connection, so the client keeps waiting. If the broker
    responds on another connection, and still not on the request's connection by the next check, the
    request's connection is dead.
    """

    __slots__ = (
        "_address",
        "_checked_at",
        "_has_responded",
        "_limit_s",
        "_lost_at",
        "_partitions",
        "_session",
    )

    def __init__(
        self,
        session: Session,
        address: Address,
        partitions: Iterable[TopicPartition],
        limit_s: float,
    ) -> None:
        self._session = session
        self._address = address
        self._partitions = tuple(partitions)
        self._limit_s = limit_s
        self._checked_at = session.clock()
        self._lost_at = self._checked_at + limit_s
        self._has_responded = False

    def __call__(self) -> Operation[bool]:
        now = self._session.clock()
        if now - self._checked_at >= _STALLED_S:  # bytes have moved, or this process was paused
            self._lost_at, self._has_responded = now + self._limit_s - _STALLED_S, False
        self._checked_at = now
        if self._has_responded or (
            yield from has_leader_changed(self._session, self._address, self._partitions)
        ):
            return True
        if self._session.clock() >= self._lost_at:
            with contextlib.suppress(ClientError):
                yield Call(self._address, MetadataRequest(()), RESPONSE_TIMEOUT_S)
                self._has_responded = True
        self._checked_at = self._session.clock()
        return False


def partition_count(session: Session, topic: str, deadline: float) -> Operation[int]:
    """How many partitions a topic has, from the cache or from a broker.

    Raises:
        TopicNotFoundError: the brokers do not know the topic.
    """
    check_topic(topic)
    count = session.cluster.partition_count(topic)
    if count is not None:
        return count
    yield from refresh_metadata(session, [topic], deadline)
    count = session.cluster.partition_count(topic)
    if count is None:
        raise error_for(
            session.cluster.missing.get(topic, ErrorCode.UNKNOWN_TOPIC), f"topic {topic!r}"
        )
    return count


def leader(session: Session, where: TopicPartition, deadline: float) -> Operation[Address]:
    """The address of a partition's leader, waiting for one to be elected.

    Raises:
        TopicNotFoundError: the topic is unknown.
        PartitionNotFoundError: the topic has no such partition.
        NotLeaderError: there was no leader until the deadline.
    """
    node = session.cluster.leader(where)
    if node is not None:
        return session.cluster.brokers[node]
    with RetryDeadline(session, f"a leader of {where}", deadline) as retry:
        while True:
            yield from refresh_metadata(session, [where.topic], deadline)
            yield from confirm_missing(session, [where], deadline)
            count = yield from partition_count(session, where.topic, deadline)
            if not 0 <= where.partition < count:
                raise no_partition(where, count)
            node = session.cluster.leader(where)
            if node is not None:
                return session.cluster.brokers[node]
            yield from retry.pause(NotLeaderError(ErrorCode.LEADER_NOT_AVAILABLE, str(where)))


def group_by_leader(
    session: Session, partitions: Iterable[TopicPartition], deadline: float
) -> Operation[dict[Address, list[TopicPartition]]]:
    """Group partitions by their leader's address."""
    found: dict[Address, list[TopicPartition]] = {}
    for where in partitions:
        found.setdefault((yield from leader(session, where, deadline)), []).append(where)
    return found


def leader_call(
    session: Session,
    address: Address,
    partitions: Iterable[TopicPartition],
    request: tuple[Any, ...],
    failures: int,
    deadline: float,
) -> Call:
    """Build one attempt, which waits for a slow leader but not for a replaced one."""
    left_s = max(deadline - session.clock(), 0.001)
    check = leader_check_for(session, address, partitions, failures, repeatable=False)
    return Call(address, request, left_s, True, connect_timeout_s(failures), check, total_s=left_s)


def request_leader(
    session: Session,
    where: TopicPartition,
    request: tuple[Any, ...],
    code_of: Callable[[Any], tuple[int, str | None]],
    deadline: float,
    *,
    retries_max: int | None = None,
    answered: bool = True,
    repeatable: bool = False,
    on_failure: Callable[[], None] | None = None,
    is_bulk: bool = False,
    outcome: WriteOutcome | None = None,
) -> Operation[Any]:
    """Send a request to a partition's leader, following leader changes until the deadline.

    Args:
        session: the client's session.
        where: the partition.
        request: the request, sent unchanged in every attempt.
        code_of: finds the error code and detail of the partition in the response.
        deadline: when to give up, in seconds of the session's clock.
        retries_max: attempts after the first; None means unlimited.
        answered: False for a request without a response.
        repeatable: whether the request is idempotent: if so, the first attempts time out sooner.
        on_failure: called after each attempt that failed and may be repeated.
        is_bulk: whether a transfer that makes progress continues past the deadline.
        outcome: whether a failed attempt, before or in this call, may have taken effect.

    Returns:
        The response, whose error code is 0.

    Raises:
        TopicNotFoundError, PartitionNotFoundError: there is no such topic or partition.
        ClientError: the leader's error, if it is not retriable; else the last failure once the
            deadline or the retries are used up. Its ``maybe_written`` covers all attempts.
    """
    attempts, outcome = 0, outcome or WriteOutcome()
    with outcome, RetryDeadline(session, str(where), deadline) as retry:
        while True:
            was_cached = session.cluster.leader(where) is not None
            address = yield from leader(session, where, deadline)
            left_s = max(deadline - session.clock(), 0.001)
            timeout_s, connect_s, leader_check = session.options.request_timeout_s, math.inf, None
            if retries_max != 0:
                timeout_s = response_timeout_s(session.options, attempts, repeatable=repeatable)
                connect_s = connect_timeout_s(attempts)
                leader_check = leader_check_for(
                    session, address, (where,), attempts, repeatable=repeatable
                )
            timeout_s, total_s = min(timeout_s, left_s), math.inf if is_bulk else left_s
            attempts += 1
            try:
                response = yield Call(
                    address, request, timeout_s, answered, connect_s, leader_check, total_s=total_s
                )
                code, detail = code_of(response)
                if not code:
                    return response
                failure = error_for(code, str(where), detail or "")
            except GeneratorExit:  # calls with a short timeout must also find a new leader
                session.cluster.note_response(address, came=False)
                if was_cached:  # a lookup in every call could leave no time for the request
                    session.cluster.mark_stale(where.topic)
                raise
            except ClientError as error:
                if isinstance(error, NO_RESPONSE):
                    session.cluster.note_response(address, came=False)
                failure = error
            outcome.maybe_written |= failure.maybe_written
            if failure.code in STALE_METADATA_CODES:
                session.cluster.invalidate(where.topic)  # the leader lookup confirms the error
            elif not failure.retriable:
                raise failure
            else:
                session.cluster.mark_stale(where.topic)
            if on_failure is not None:
                on_failure()
            if retries_max is not None and attempts > retries_max:
                raise failure
            yield from retry.pause(failure)
