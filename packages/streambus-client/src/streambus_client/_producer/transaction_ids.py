"""Allocates transaction ids, and binds their producer id to a group member.

The coordinator aborts a bound producer's transaction when it removes the member. So a client uses a
separate producer id for each member, and one for transactions without a member.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_client._network.operations import request_leader
from streambus_client._producer.core import new_sequencer
from streambus_client._types import TopicPartition
from streambus_client.errors import BrokerError, ProtocolViolationError
from streambus_protocol import (
    COORDINATION_TOPIC,
    TRANSACTIONS_PER_PRODUCER,
    BindProducerRequest,
    NamedTuple,
    coordination_partition,
    transaction_id,
)

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session

RENEW_S = 60.0
"""How often a binding in use is renewed, or a refused one is requested again."""


class GroupMember(NamedTuple):
    """A member of a group; a consumer that rejoins is a new member."""

    group: str
    member_id: str


class TransactionIds:
    """The ids of one member's transactions, or of those without a member.

    Attributes:
        member: the member, if any.
        ended_s: when the last transaction that wrote records ended.
    """

    def __init__(self, session: Session, member: GroupMember | None) -> None:
        self.member = member
        self.ended_s = 0.0
        self._session = session
        self._producer_id = -1
        self._count = TRANSACTIONS_PER_PRODUCER
        self._renew_at_s = -math.inf

    @property
    def is_ready(self) -> bool:
        """Whether `take` needs no `prepare`."""
        return self._count < TRANSACTIONS_PER_PRODUCER and (
            self.member is None or self._session.clock() < self._renew_at_s
        )

    def take(self, coordinator: int) -> int:
        """Allocate the next id, for a partition of the coordination log."""
        self._count += 1
        return transaction_id(self._producer_id, self._count - 1, coordinator)

    def skip(self) -> None:
        """Leave the next id unused."""
        self._count += 1

    def prepare(
        self, deadline: float, bind_deadline: float, attempt_s_min: float = 0.0
    ) -> Operation[None]:
        """Get a producer id and bind it, as far as needed. Calls may overlap.

        Args:
            deadline: when to give up on the producer id; see ``request_any``.
            bind_deadline: when to give up on the binding, which is a replicated write.
            attempt_s_min: as in ``request_any``.

        Raises:
            ClientError: no broker has assigned an id, or the coordinator is unavailable.
        """
        if self._count >= TRANSACTIONS_PER_PRODUCER:
            known = yield from new_sequencer(
                self._session, deadline, attempt_s_min, may_reuse=False
            )
            if self._count >= TRANSACTIONS_PER_PRODUCER:
                self._producer_id, self._count, self._renew_at_s = known.producer_id, 0, -math.inf
        if self.member is None or self.is_ready:
            return
        request = BindProducerRequest(self._producer_id, *self.member)
        where = TopicPartition(COORDINATION_TOPIC, coordination_partition(request.group))
        try:
            yield from request_leader(
                self._session, where, request, lambda got: (got.error, got.detail), bind_deadline,
                repeatable=True,
            )  # fmt: skip
        except (BrokerError, ProtocolViolationError) as error:  # as from an earlier release
            if error.retriable:
                raise
            self._session.info(
                f"after a crash, a transaction will stay open until its timeout: {error}"
            )
        self._renew_at_s = self._session.clock() + RENEW_S
