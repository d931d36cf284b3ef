"""A limit on the transactions and the names that one coordinator remembers. Pure.

Rules:
    1. Nothing is forgotten early: without its entry, an aborted transaction could be opened again,
       and a committed one would be reported as aborted. A full coordinator refuses new entries.
    2. A producer that is known goes on, because its next outcome replaces its last one. Both are
       kept until the markers are written, so it gets `OPEN_MAX` entries of extra room.
    3. An open transaction can always end. The reservation that comes with a commit is not refused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import ProducerValue, TransactionValue
from streambus_broker.coordinators.transactions import OPEN_MAX
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.coordinators.entries import Entry
    from streambus_broker.coordinators.transactions import Transactions


def check_room(known: Transactions, entries: Iterable[Entry], limit: int) -> None:
    """See that a decision adds nothing to a coordinator that is full.

    Raises:
        RefusedError: It would. Room comes back as old outcomes and names expire.
    """
    if len(known.by_id) < limit and len(known.producers) < limit:
        return
    for (_, name, part), value in entries:
        if isinstance(value, ProducerValue):
            if name not in known.producers and len(known.producers) >= limit:
                raise _full(limit, "transactional ids")
        elif isinstance(value, TransactionValue) and not value.reserved:
            assert isinstance(part, int)
            extra = OPEN_MAX if value.reused or known.latest_of(part) >= 0 else 0
            if part not in known.by_id and len(known.by_id) >= limit + extra:
                raise _full(limit, "outcomes of transactions")


def _full(limit: int, what: str) -> RefusedError:
    return RefusedError(
        ErrorCode.TOO_BUSY,
        f"the coordinator remembers {limit} {what}, and takes no more until old ones expire:"
        " keep producers open, or raise the brokers' transaction_outcomes_max",
    )
