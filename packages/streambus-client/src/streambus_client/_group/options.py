"""A consumer's group options, validated at construction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict

from streambus_client._arguments import check_function, topic_name, validate_duration, validate_int
from streambus_client._group.retries import Retry
from streambus_client._types import TopicPartition
from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from streambus_client._consumer.partition_health import PartitionHealth
    from streambus_client._types import BrokerCircuit, TopicLike
    from streambus_client._waits import Waiting

CommitMode: TypeAlias = Literal["done", "manual"]
"""Whether a record is done when the program asks for the next one, or only when marked done."""

Order: TypeAlias = Literal["key", "partition", "none"]
"""The scope of ordering in ``run``: per key, per partition, or none."""

OnPartitions: TypeAlias = Callable[[list[TopicPartition]], Any]
"""A callback for assigned or revoked partitions."""

OnError: TypeAlias = Callable[[Any, Exception, int], Any]
"""A callback for a failed attempt: the handler's argument, the error, and the attempt's number."""

AfterAbort: TypeAlias = Literal["hold", "continue"]
"""Whether the record of an aborted transaction holds back the later ones of its partition."""

NAME_CHARACTERS_MAX = 249
_GROUP_CHARACTERS_MAX = 32_767
WORKERS_MAX = 1000
_BATCH_SIZE_MAX = 1_000_000
_SESSION_MS_MIN, _SESSION_MS_MAX = 6_000, 1_800_000  # the range of the group setting


@dataclass(frozen=True, slots=True)
class GroupOptions:
    """The options of a group member.

    Attributes:
        group: the consumer group's name.
        member_name: a static name, or None.
        manual: whether records must be marked as done explicitly.
        handler_timeout_s: how long the program may spend on one record.
        on_assigned: called before the first record of new partitions.
        on_revoked: called before partitions are revoked, or as soon as the member detects that it
            has lost them.
        session_timeout_ms: the session timeout to set for the group; None leaves it unchanged.
        wait_for_topics: whether a name or pattern may match no topic.
        holds_aborted: whether an aborted record must commit before the later ones of its partition.
    """

    group: str
    member_name: str | None
    manual: bool
    handler_timeout_s: float
    on_assigned: OnPartitions | None
    on_revoked: OnPartitions | None
    session_timeout_ms: int | None = None
    wait_for_topics: bool = False
    holds_aborted: bool = True

    @classmethod
    def make(
        cls,
        *,
        group: str | None,
        member_name: str | None,
        commit: CommitMode,
        handler_timeout_ms: float,
        on_assigned: OnPartitions | None,
        on_revoked: OnPartitions | None,
        session_timeout_ms: int | None = None,
        wait_for_topics: bool = False,
        after_abort: AfterAbort = "hold",
    ) -> GroupOptions | None:
        """Validate the arguments and build the options; return None if no group is given.

        Raises:
            InvalidArgumentError: an argument is invalid.
        """
        handler_timeout_s = validate_duration("handler_timeout_ms", handler_timeout_ms) / 1000
        if commit not in ("done", "manual"):
            raise InvalidArgumentError("commit", f'is {commit!r}; use "done" or "manual"')
        for name, value in (("on_assigned", on_assigned), ("on_revoked", on_revoked)):
            if value is not None:
                check_function(name, value, awaited=True)
        if session_timeout_ms is not None:
            session_timeout_ms = validate_int(
                "session_timeout_ms", session_timeout_ms, _SESSION_MS_MIN, _SESSION_MS_MAX
            )
        if type(wait_for_topics) is not bool:
            raise InvalidArgumentError("wait_for_topics", f"is {wait_for_topics!r}; use a bool")
        if after_abort not in ("hold", "continue"):
            raise InvalidArgumentError(
                "after_abort", f'is {after_abort!r}; use "hold" or "continue"'
            )
        if group is None:
            if after_abort != "hold":
                raise InvalidArgumentError("group", "is missing: after_abort requires it")
            if wait_for_topics:
                raise InvalidArgumentError("group", "is missing: wait_for_topics requires it")
            if session_timeout_ms is not None:
                raise InvalidArgumentError("group", "is missing: session_timeout_ms requires it")
            if member_name is not None or on_assigned is not None or on_revoked is not None:
                raise InvalidArgumentError(
                    "group", "is missing: member_name, on_assigned and on_revoked require a group"
                )
            return None
        check_name("group", group, _GROUP_CHARACTERS_MAX)
        if member_name is not None:
            check_name("member_name", member_name, NAME_CHARACTERS_MAX)
        return cls(
            group,
            member_name,
            commit == "manual",
            handler_timeout_s,
            on_assigned,
            on_revoked,
            session_timeout_ms,
            wait_for_topics,
            after_abort == "hold",
        )


def check_name(argument: str, value: object, characters_max: int) -> None:
    """Reject a name that is empty, too long or not printable."""
    if type(value) is not str or not value.isprintable():
        raise InvalidArgumentError(argument, f"is {value!r}; use printable text")
    if not 1 <= len(value) <= characters_max:
        raise InvalidArgumentError(
            argument, f"has {len(value)} characters; use 1 to {characters_max}"
        )


class WorkerArguments(TypedDict, total=False):
    """The arguments that the overloads of ``run`` and ``running`` have in common."""

    workers: int
    order: Order
    retry: Retry | None
    dead_letters: TopicLike | None
    on_error: OnError | None
    stop_timeout: float | None


@dataclass(slots=True)
class RunOptions:
    """The validated arguments of ``Consumer.run`` and ``transform``, which document them.

    Raises:
        InvalidArgumentError: an argument is invalid.
    """

    handler: Callable[..., Any]
    workers: int = 1
    order: Order = "key"
    retry: Retry | None = None
    dead_letters: str | None = None
    on_error: OnError | None = None
    stop_timeout: float | None = None
    batch_size: int | None = None
    batch_wait_ms: float = 0
    max_records: int = 1
    allows_missing_topic: bool = False  # whether the dead letter topic may be created later

    def __post_init__(self) -> None:
        self.max_records = validate_int("max_records", self.max_records, 1, _BATCH_SIZE_MAX)
        check_run(self.handler, self.order, self.retry, self.dead_letters)
        self.workers = validate_int("workers", self.workers, 1, WORKERS_MAX)
        if self.on_error is not None:
            check_function("on_error", self.on_error, awaited=True)
        if self.stop_timeout is not None:
            self.stop_timeout = validate_duration("stop_timeout", self.stop_timeout, zero=True)
        self.batch_wait_ms = validate_duration("batch_wait_ms", self.batch_wait_ms, zero=True)
        if self.batch_size is not None:
            self.batch_size = validate_int("batch_size", self.batch_size, 1, _BATCH_SIZE_MAX)
        elif self.batch_wait_ms:
            raise InvalidArgumentError("batch_size", "is missing: batch_wait_ms requires it")


def dead_letter_topic(topic: TopicLike | None) -> str | None:
    """The name of the dead letter topic, if there is one."""
    return None if topic is None else topic_name(topic)


def check_run(handler: object, order: object, retry: object, dead_letters: object) -> None:
    """Validate the arguments of ``run``.

    Raises:
        InvalidArgumentError: an argument is invalid.
    """
    check_function("handler", handler, awaited=True)
    if order not in ("key", "partition", "none"):
        raise InvalidArgumentError("order", f'is {order!r}; use "key", "partition" or "none"')
    if retry is not None and not isinstance(retry, Retry):
        raise InvalidArgumentError("retry", f"is {retry!r}; use Retry(5), for example")
    if dead_letters is not None and (type(dead_letters) is not str or not dead_letters):
        raise InvalidArgumentError("dead_letters", f"is {dead_letters!r}; use the name of a topic")


@dataclass(frozen=True, slots=True)
class ConsumerHealth:
    """The health of a consumer.

    Attributes:
        state: ``reading``; ``waiting`` (all partitions are assigned to other members); ``joining``;
            ``stalled`` (one record has taken over a minute, or its transactions keep aborting);
            ``cut off`` (brokers do not respond or reject requests, or a partition is unavailable);
            ``failed`` (an error ended ``run``); or ``stopped`` (``run`` has returned, or the
            consumer is closed). A queue consumer is ``waiting`` at a limit of its queue or
            while it sets jobs aside, and ``stalled`` only after ``handler_timeout_ms``.
        reason: a human-readable explanation of the state; empty while reading.
        partitions: the partitions that the consumer reads.
        busy_s: how long the program has been processing one record, in seconds.
        brokers: the failing brokers, with the state of each circuit breaker.
        waiting: the operations that are waiting after a failed attempt or a late response, each
            with its reason. The longest wait comes first.
        retrying: how many records, or batches, await a retry now.
        failures: how often a handler has failed since the consumer was opened.
        dead_letters: how many dead letters the consumer has written. In a queue: how many records
            it has given up after an error.
        last_error: the position and error of the latest failure; None if there was none.
        unconfirmed: for how many queue records the acknowledgement has failed.
        set_aside: how many queue records have recently needed a type, module or topic that this
            consumer lacks. They wait for a consumer that can handle them.
        positions: each partition's position and end, and the reason if it delivers no records.
            Empty for a queue consumer, which has no positions.
    """

    state: str
    reason: str
    partitions: Sequence[TopicPartition]
    busy_s: float
    brokers: tuple[BrokerCircuit, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    retrying: int = 0
    failures: int = 0
    dead_letters: int = 0
    last_error: str | None = None
    unconfirmed: int = 0
    set_aside: int = 0
    positions: tuple[PartitionHealth, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether the consumer is healthy."""
        return self.state in ("reading", "waiting")

    def explain(self) -> str:
        """Describe the state, each partition and each waiting operation, on one line each."""
        lines = [f"{self.state}: {self.reason}" if self.reason else self.state]
        lines += map(str, self.positions)
        lines += (f"waiting for {each.what}: {each.reason}" for each in self.waiting)
        if self.state == "reading" and not (self.partitions or self.waiting):
            lines.append("no partition is assigned yet: name a topic, and poll")
        return "\n".join(lines)
