"""The transaction state of one producer, shared by the blocking and async clients.

Rules:
    1. Records are buffered, and sent when a batch is full or the transaction ends. So a short
       transaction is open at the brokers only briefly, and a transaction abandoned before its first
       batch is sent causes no broker work.
    2. A transaction has an id of its own, which all its batches carry. A late batch cannot end up
       in another transaction.
    3. A transaction is committed only when every record is acknowledged by all replicas. A failed
       record aborts the transaction.
    4. Consumer group offsets are committed with the transaction, by one broker that coordinates
       both the group and the transaction. While a transaction is open, its consumer's offsets are
       committed only through that transaction.
    5. A consumer's transaction is bound to its group member before the first batch is sent, so that
       the coordinator can abort it if the member dies: see `transaction_ids`.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from streambus_client._network.operations import (
    NO_RESPONSE,
    Operation,
    Session,
    WriteOutcome,
    leader,
    request_leader,
)
from streambus_client._network.refusals import is_refusal
from streambus_client._options import unmocked
from streambus_client._producer.idempotence import Sequencer
from streambus_client._producer.transaction_ids import GroupMember, TransactionIds
from streambus_client._producer.turns import Turns
from streambus_client._types import TopicPartition
from streambus_client.errors import (
    BrokerUnreachableError,
    CertificateRefusedError,
    ClientError,
    PartitionLostError,
    TransactionAbortedError,
    TransactionUncertainError,
)
from streambus_protocol import (
    ABORT_RETENTION_S,
    ACKS_ALL,
    COORDINATION_PARTITIONS,
    COORDINATION_TOPIC,
    OUTCOME_RETENTION_S,
    BatchFlags,
    EndTransactionRequest,
    ErrorCode,
    NamedTuple,
    TransactionPartition,
    coordination_partition,
)

if TYPE_CHECKING:
    from streambus_client._options import ProducerOptions
    from streambus_client._producer.core import ProducerCore
    from streambus_protocol import ClaimOffset

HOLD_S = 300.0
"""The longest time that records are buffered before being sent ahead of the commit."""
ABORT_TIMEOUT_S = 5.0
"""The abort timeout; the coordinator eventually aborts an abandoned transaction itself."""
AGE_S_MAX = ABORT_RETENTION_S - 86_400.0
"""The maximum age of a transaction at commit, because coordinators forget aborts after a week."""
OUTCOME_KNOWN_S = OUTCOME_RETENTION_S / 2
"""After this time a rejected commit is ambiguous: coordinators forget commits after an hour."""
IDLE_S = 1.0
"""After this much idle time, the producer skips its next transaction id.

The coordinator may have opened that transaction in advance, and after a failover the new
coordinator lets it time out.
"""
_MEMBERS_MAX = 1000
"""How many members' producer ids are kept for reuse."""
_TRANSACTIONAL = int(BatchFlags.TRANSACTIONAL)


class Membership(Protocol):
    """The part of a consumer's group membership that its transactions read."""

    group: str
    member_id: str
    joined: bool


class ConsumedOffsets(NamedTuple):
    """The offsets that a group member has consumed within a transaction.

    Attributes:
        group: the consumer group's name; empty if there is no group.
        member_id: the member's id.
        claims: the offset to commit for each partition.
    """

    group: str = ""
    member_id: str = ""
    claims: tuple[ClaimOffset, ...] = ()


NO_OFFSETS = ConsumedOffsets()


def transactional_options(options: ProducerOptions) -> ProducerOptions:
    """The options of the producer that sends the records of transactions."""
    return replace(
        options,
        acks=ACKS_ALL,
        idempotent=True,
        retries_max=None,
        linger_s=HOLD_S,
        delivery_timeout_s=HOLD_S + options.delivery_timeout_s,
    )


class TransactionCore:
    """The state of one producer's consecutive transactions.

    Not thread-safe: the I/O layers hold a lock.

    Args:
        session: the session of the client that sends the records.
        core: that client's producer core.
        delivery_timeout_s: how long delivery may take after the transaction block ends, including
            retries, before the transaction fails.

    Attributes:
        is_open: whether a transaction is open.
        turns: the open transaction, and those that wait for it.
    """

    def __init__(self, session: Session, core: ProducerCore, delivery_timeout_s: float) -> None:
        self.is_open = False
        self.turns = Turns(delivery_timeout_s)
        self._session = session
        self._core = core
        self._now_ms = unmocked(core.options.now_ms)
        self._delivery_timeout_s = delivery_timeout_s
        self._default_coordinator = session.options.random.randrange(COORDINATION_PARTITIONS)
        self._coordinator = self._default_coordinator
        self._membership: Membership | None = None
        self._ids = TransactionIds(session, None)
        self._other_ids: dict[GroupMember | None, TransactionIds] = {}  # least recently used first
        self._began = (0.0, 0)
        self._commit_sent = False
        self._sequencer: Sequencer | None = None
        core.new_sequencer = self._new_sequencer

    def begin(self, membership: Membership | None) -> None:
        """Begin the transaction that has the turn.

        Args:
            membership: that of the consumer whose offsets the transaction commits, if any.
        """
        self.is_open, self._commit_sent = True, False
        self._membership, group = membership, membership.group if membership else ""
        self._coordinator = coordination_partition(group) if group else self._default_coordinator
        self._began = self._now()
        self._select_ids()
        if self._began[0] - self._ids.ended_s > IDLE_S:
            self._ids.skip()
        self._sequencer = self._core.sender.sequencer = None
        where = TopicPartition(COORDINATION_TOPIC, self._coordinator)
        is_joining = membership is not None and self._ids.member is None
        if (
            self._ids.is_ready
            and not is_joining
            and self._session.cluster.leader(where) is not None
        ):
            self._allocate_id()  # needs no request

    def set_codec(self, codec: int) -> None:
        """Choose the compression of the batches that are not encoded yet."""
        self._core.options = replace(self._core.options, codec=codec)

    def follow_member(self) -> None:
        """Give up an unused transaction id, if the consumer has rejoined its group since."""
        if not self.has_written and self._member() != self._ids.member:
            self._sequencer = self._core.sender.sequencer = None

    def _member(self) -> GroupMember | None:
        known = self._membership
        return GroupMember(known.group, known.member_id) if known and known.joined else None

    def _select_ids(self) -> TransactionIds:
        """Switch to the ids of the consumer's current member."""
        if (member := self._member()) != self._ids.member:
            others = self._other_ids
            others[self._ids.member] = self._ids
            self._ids = others.pop(member, TransactionIds(self._session, member))
            if len(others) > _MEMBERS_MAX:
                del others[next(iter(others))]
        return self._ids

    def _allocate_id(self) -> Sequencer:
        number = self._ids.take(self._coordinator)
        self._sequencer = self._core.sender.sequencer = Sequencer(number, flags=_TRANSACTIONAL)
        return self._sequencer

    def _new_sequencer(self, deadline: float, attempt_s_min: float = 0.0) -> Operation[Sequencer]:
        """Get the sequencer of the open transaction.

        The transaction may be aborted, and a new transaction begun, while the background sender
        waits for this operation. If the new transaction already has an id, that id is kept, because
        its records carry it.

        Raises:
            ClientError: no broker has assigned an id, or the coordinator is not known.
        """
        while self._sequencer is None:
            yield from self._prepare_id(deadline, attempt_s_min)
            if self._lacks_id() and self._select_ids().is_ready:
                return self._allocate_id()
        return self._sequencer

    def _lacks_id(self) -> bool:
        return self._sequencer is None

    def _prepare_id(self, deadline: float, attempt_s_min: float) -> Operation[None]:
        bind_deadline = min(
            self._session.clock() + self._delivery_timeout_s, self._core.accumulator.next_expiry()
        )
        yield from self._select_ids().prepare(deadline, bind_deadline, attempt_s_min)
        # This lookup creates the coordination log, without which brokers reject the records.
        where = TopicPartition(COORDINATION_TOPIC, self._coordinator)
        until = max(deadline, self._session.clock() + attempt_s_min)
        yield from leader(self._session, where, until)

    def deadline(self) -> float:
        """The deadline for acknowledging all sent records, counted from now."""
        until = self._session.clock() + self._delivery_timeout_s
        for batch in self._core.accumulator.pending():
            batch.deadline = min(batch.deadline, until)
        return until

    def commit(self, consumed: ConsumedOffsets, deadline: float) -> Operation[None]:
        """Commit the transaction; all its records must already be acknowledged.

        Raises:
            TransactionAbortedError: the transaction has already been aborted.
            PartitionLostError: an input partition was reassigned.
            TransactionUncertainError: the coordinator did not respond, or responded too late for
                the outcome to be known.
            ClientError: the commit was rejected. ``TransactionUncertainError`` is the only error
                after which the commit may have succeeded.
        """
        if not self.has_written and not consumed.claims:
            return
        if self.has_written and self._since_s(self._began) > AGE_S_MAX:
            detail = "the transaction was open for too long; begin a new one"
            raise TransactionAbortedError(ErrorCode.TRANSACTION_ENDED, "the transaction", detail)
        if self._sequencer is None:
            with WriteOutcome():  # the commit is not sent yet
                yield from self._new_sequencer(deadline)
        self._commit_sent, sent = True, self._now()
        try:
            yield from self._end(consumed, deadline, commit=True)
        except NO_RESPONSE as error:
            raise uncertain_error(error) from error
        except (BrokerUnreachableError, CertificateRefusedError) as error:
            raise uncertain_error(error) from error
        except ClientError as error:
            # Only these two refusals prove that no earlier attempt was executed.
            is_decided = isinstance(error, TransactionAbortedError | PartitionLostError)
            if (
                (error.retriable and not is_refusal(error))
                or (error.maybe_written and not is_decided)
                or self._since_s(sent) > OUTCOME_KNOWN_S
            ):
                raise uncertain_error(error) from error
            raise error._with_outcome(maybe_written=False) from error.__cause__

    def _now(self) -> tuple[float, int]:
        """Read the monotonic and wall clocks; the monotonic clock stops during system suspend."""
        return self._session.clock(), self._now_ms()

    def _since_s(self, then: tuple[float, int]) -> float:
        """Seconds since a reading of `_now`, by the clock that has advanced more."""
        return max(self._session.clock() - then[0], (self._now_ms() - then[1]) / 1000)

    def may_be_committed(self, error: BaseException | None) -> bool:
        """Whether the commit may have succeeded although the transaction raised ``error``."""
        refused = isinstance(error, ClientError) and not isinstance(
            error, TransactionUncertainError
        )
        return self._commit_sent and not refused

    def abort(self) -> Operation[None]:
        """Abort; if the coordinator is unreachable, it aborts the transaction later by itself."""
        if self.has_written:
            with suppress(ClientError):
                yield from self._end(
                    NO_OFFSETS, self._session.clock() + ABORT_TIMEOUT_S, commit=False
                )

    def reset(self) -> None:
        """Reset the state after the transaction, whatever its outcome."""
        if self.has_written:
            self._ids.ended_s = self._session.clock()
        self._core.pop_unobserved()
        self.is_open = False  # last, so that an interrupted reset is repeated

    @property
    def has_written(self) -> bool:
        """Whether the open transaction has sent a batch."""
        return self._sequencer is not None and self._sequencer.is_used

    def _end(self, consumed: ConsumedOffsets, deadline: float, *, commit: bool) -> Operation[None]:
        assert self._sequencer is not None
        written = tuple(map(TransactionPartition._make, self._sequencer.written))
        request = EndTransactionRequest(
            self._sequencer.producer_id, commit, self.has_written, *consumed, written
        )
        where = TopicPartition(COORDINATION_TOPIC, self._coordinator)
        yield from request_leader(
            self._session, where, request, lambda got: (got.error, got.detail), deadline,
            repeatable=True,
        )  # fmt: skip


def uncertain_error(error: ClientError) -> TransactionUncertainError:
    """The error for a commit that was sent but got no response."""
    return TransactionUncertainError(
        f"the transaction's outcome is not known, as the commit got no response in time: {error}"
    )


def can_redeliver(error: BaseException) -> bool:
    """Whether this failure can be resolved by redelivering the transaction's input."""
    recoverable = (TransactionAbortedError, PartitionLostError, TransactionUncertainError)
    return isinstance(error, recoverable) or (isinstance(error, ClientError) and error.retriable)
