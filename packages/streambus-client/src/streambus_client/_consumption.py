"""The records that a member reads within a transaction: committed with it, or read again.

While it lasts, records that the program has done with stay in its hand. So nothing of them is
committed in another way, and their partitions stay until the end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._membership import claim_offset
from streambus_client._operations import Operation, Pause
from streambus_client._transactions import Consumed
from streambus_client.errors import PartitionLostError, TransactionStateError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_client._grouping import GroupCore, Span
    from streambus_client._membership import Claim
    from streambus_client._progress import Committable

_TURN_S = 0.005


class Consumption:
    """Tracks the records that a member has read within one transaction.

    From the beginning of a transaction to its end; the shells hold a lock.

    Args:
        group: the consumer's group state.

    Raises:
        TransactionStateError: the consumer takes part in another transaction, or has workers.
    """

    repeats = True
    """Whether records of an aborted transaction are redelivered, so no error is needed."""

    def __init__(self, group: GroupCore) -> None:
        if group.consumption is not None:
            raise TransactionStateError("this consumer takes part in another transaction")
        if group.membership.parallel:
            raise TransactionStateError("the workers of this consumer commit by themselves")
        self._hold(group, [])

    def begin(self) -> None:
        """From now on the consumer's records count with the transaction."""
        self._group.consumption = self

    def _hold(self, group: GroupCore, spans: list[Span]) -> None:
        self._group = group
        self._spans = spans
        self._stored: dict[Claim, Committable] = {}
        self._commits = False

    def take(self) -> None:
        """Take over the records in the program's hand."""
        self._group.leave_hand(self._spans)

    def offsets(self) -> Consumed:
        """How far the member is, with everything that was handed out.

        Raises:
            PartitionLostError: others read one of the partitions by now.
        """
        group = self._group
        membership = group.membership
        if group.delivers:  # the block has caught the exception of an interrupted call
            group.recover(group.session.clock())
        self.take()
        spans: dict[Claim, list[tuple[int, int]]] = {}
        for claim, start, stop in self._spans:
            spans.setdefault(claim, []).append((start, stop))
        for claim in spans:
            if membership.claims.get(claim.where) is not claim:
                detail = "another member reads it by now"
                raise PartitionLostError(ErrorCode.CLAIM_LOST, str(claim.where), detail)
        self._stored = {claim: claim.progress.after(each) for claim, each in spans.items()}
        epoch_of = group.session.cluster.leader_epoch
        claims = tuple(
            claim_offset(claim, stored, epoch_of(claim.where))
            for claim, stored in self._stored.items()
        )
        return Consumed(membership.group, membership.member_id, claims)

    def hold_commits(self) -> Operation[None]:
        """Wait until no other commit is in flight: a late commit must not rewind this one."""
        membership = self._group.membership
        while membership.committing:
            yield Pause(_TURN_S)
        membership.committing = self._commits = True

    def _release(self) -> None:
        """Allow other commits again; leave an earlier commit in flight alone."""
        if self._commits:
            self._group.membership.committing = self._commits = False

    def end(self, committed: bool | None, now: float) -> None:
        """Take in the transaction's outcome; None if that is not known."""
        if committed is None:
            self.give_up(now)
        elif committed:
            self.committed(now)
        else:
            self.go_back(now)

    def committed(self, now: float) -> None:
        """The transaction is committed, and with it the offsets."""
        for claim, start, stop in self._spans:
            claim.progress.done(start, stop)
        for claim, stored in self._stored.items():
            claim.progress.committed(stored)
        self._end(now)

    def go_back(self, now: float) -> None:
        """The transaction is aborted: its records come again."""
        group = self._group
        self.take()
        for claim in {claim: None for claim, _, _ in self._spans}:
            group.read_again(claim, claim.progress.go_back())
        self._end(now)

    def give_up(self, now: float) -> None:
        """The outcome is unknown: let the coordinator decide where to resume.

        The partitions are given back, and come again with the offset that counts. An order to
        commit that is still on its way is refused from then on: it names claims that have ended.
        """
        self.take()
        for claim, _, _ in self._spans:
            self._group.membership.gave_up(claim)
        self._end(now)

    def _end(self, now: float) -> None:
        for claim, _, _ in self._spans:
            claim.ended(now)
        self._group.consumption = None
        self._release()
