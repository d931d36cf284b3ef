"""Writes replayed records and the replay's progress in one transaction.

The progress is the offsets of a consumer group of its own, the *progress group*. The writer joins
it as a static member, so replays of one group take turns, and the coordinator fences a replay whose
session has expired.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client._consumer.membership import URGENT_INTERVAL_MS, Membership, claim_offset
from streambus_client._group.requests import commit, leave, request_coordinator
from streambus_client._network.operations import RetryDeadline, request_leader
from streambus_client._producer.transaction_ids import GroupMember, TransactionIds
from streambus_client._producer.transactions import ABORT_TIMEOUT_S
from streambus_client.errors import (
    ClientError,
    MemberExistsError,
    PartitionLostError,
    RequestTimedOutError,
)
from streambus_protocol import (
    ACKS_ALL,
    BatchFlags,
    EndTransactionRequest,
    ErrorCode,
    ProducePartition,
    ProduceRequest,
    ProducerStamp,
    TransactionPartition,
    coordination_partition,
    encode_batch,
    flatten_headers,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from streambus_client._consumer.membership import Claim
    from streambus_client._consumer.progress import Committable
    from streambus_client._group.letter_format import Content
    from streambus_client._network.operations import Operation, Session
    from streambus_client._types import TopicPartition
    from streambus_protocol import ProduceResponse

_HEARTBEAT_INTERVAL_S = 1.0


def progress_group(group: str) -> str:
    """The name of the group whose offsets record which of a group's letters are replayed."""
    return f"{group}.streambus-replay"


class ReplayWriter:
    """One replay's membership of the progress group, and its transactions.

    Args:
        session: the client's session.
        group: the group whose letters are replayed.
        topic: the dead letter topic.
        now_ms: returns the wall-clock time.
    """

    def __init__(self, session: Session, group: str, topic: str, now_ms: Callable[[], int]) -> None:
        self._session = session
        self._now_ms = now_ms
        self._group = progress_group(group)
        self._membership = Membership(
            self._group,
            name="replay",
            client_id=session.options.client_id,
            rack=None,
            draw_id=lambda: session.options.random.randbytes(16).hex(),
            handler_timeout_s=math.inf,
        )
        self._membership.topics = (topic,)
        self._heartbeat_s = -math.inf
        self._ids = TransactionIds(session, None)
        self._open_id: int | None = None

    def deadline(self) -> float:
        """The deadline of a request that starts now."""
        return self._session.clock() + self._session.options.request_timeout_s

    def claim(self, where: TopicPartition) -> Operation[Claim]:
        """Join the progress group if necessary, and wait until it assigns a partition.

        Raises:
            MemberExistsError: another replay did not end before the request timeout.
        """
        subject = f"group {self._group!r}"
        with RetryDeadline(self._session, subject, self.deadline()) as retry:
            while where not in self._membership.claims:
                failure: ClientError = RequestTimedOutError(f"{subject} was not assigned {where}")
                try:
                    yield from self._heartbeat(URGENT_INTERVAL_MS)
                except MemberExistsError as error:
                    failure = MemberExistsError(error.code, subject, "another replay is running")
                except PartitionLostError as error:
                    failure = error
                if where not in self._membership.claims:
                    yield from retry.pause(failure)
        return self._membership.claims[where]

    def abandon(self, claim: Claim) -> None:
        """Release a partition, so that `claim` reloads its progress from the coordinator."""
        self._membership.abandon(claim)

    def keep_alive(self) -> Operation[None]:
        """Send a heartbeat if one is due.

        Raises:
            PartitionLostError: the session has expired.
        """
        is_due = self._session.clock() >= self._heartbeat_s + _HEARTBEAT_INTERVAL_S
        if is_due and self._membership.joined:
            try:
                yield from self._heartbeat(0)
            except MemberExistsError as error:
                detail = "another replay has taken over"
                raise PartitionLostError(ErrorCode.CLAIM_LOST, error.subject, detail) from error

    def _heartbeat(self, wait_ms: int) -> Operation[None]:
        self._heartbeat_s = self._session.clock()
        request = self._membership.request(self._heartbeat_s)._replace(wait_max_ms=wait_ms)
        try:
            response = yield from request_coordinator(
                self._session, self._group, request, self.deadline()
            )
        except PartitionLostError, MemberExistsError:
            self._membership.on_evicted(request, self._session.clock())
            raise
        self._membership.on_response(request, response, self._heartbeat_s)

    def write(
        self, records: Mapping[TopicPartition, Sequence[Content]], claim: Claim, done: Committable
    ) -> Operation[None]:
        """Write records and commit the progress ``done``; call `abort` after a failure."""
        member = GroupMember(self._group, self._membership.member_id)
        if member != self._ids.member:
            self._ids = TransactionIds(self._session, member)
        yield from self._ids.prepare(self.deadline(), self.deadline())
        self._open_id = number = self._ids.take(coordination_partition(self._group))
        for where, contents in records.items():
            yield from self.keep_alive()
            yield from self._produce(where, contents, number)
        request = EndTransactionRequest(
            number,
            commit=True,
            wrote=True,
            group=self._group,
            member_id=self._membership.member_id,
            claims=(claim_offset(claim, done, -1),),
            partitions=tuple(map(TransactionPartition._make, records)),
        )
        yield from request_coordinator(self._session, self._group, request, self.deadline())
        self._open_id = None
        claim.progress.on_committed(done)

    def _produce(
        self, where: TopicPartition, contents: Sequence[Content], transaction: int
    ) -> Operation[None]:
        batch = encode_batch(
            [each.value for each in contents],
            [each.key for each in contents],
            base_timestamp_ms=self._now_ms(),  # retention could delete an old timestamp at once
            flat_headers=[flatten_headers(each.headers) or None for each in contents],
            codec=max(each.codec for each in contents),
            flags=BatchFlags.TRANSACTIONAL,
            producer=ProducerStamp(transaction, 0, 0),
        )
        timeout_ms = int(self._session.options.request_timeout_s * 1000)
        request = ProduceRequest(ACKS_ALL, timeout_ms, (ProducePartition(*where, batch),))
        yield from request_leader(
            self._session,
            where,
            request,
            _produce_error,
            self.deadline(),
            repeatable=True,
            is_bulk=True,
        )

    def commit_progress(self, claim: Claim) -> Operation[None]:
        """Commit progress over offsets that held nothing to replay."""
        yield from commit(self._session, self._membership, self.deadline(), [claim])

    def abort(self) -> Operation[None]:
        """Abort the open transaction, if any, because it blocks its partitions' consumers."""
        if self._open_id is None:
            return
        request = EndTransactionRequest(
            self._open_id, commit=False, wrote=True, group="", member_id="", claims=()
        )
        deadline = self._session.clock() + ABORT_TIMEOUT_S
        with suppress(ClientError):  # the transaction then times out
            yield from request_coordinator(self._session, self._group, request, deadline)
        self._open_id = None

    def close(self) -> Operation[None]:
        """Abort any open transaction, and leave the progress group."""
        yield from self.abort()
        yield from leave(self._session, self._membership)


def _produce_error(response: ProduceResponse) -> tuple[int, str | None]:
    return response.partitions[0].error, response.partitions[0].detail
