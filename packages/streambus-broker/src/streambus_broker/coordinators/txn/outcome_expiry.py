"""Expires the outcomes of native transactions, by running time instead of a wall clock. Pure.

A producer relies on an outcome for a time that it measures itself. If a clock jump expired the
outcome earlier, a repeated commit would be reported as aborted, and a client up to 0.8.0 could
commit the second half of an aborted transaction.

A coordinator therefore counts how long it has held each outcome, and stores that age now and then.
A restart or a failover loses the rest, which only delays the expiry. A new coordinator stores ages
more often, so that outcomes also expire at a broker that never runs for long.
"""

from __future__ import annotations

import math

from streambus_broker.coordinators.entries import Entry
from streambus_broker.coordinators.txn import state

_STORES_MIN = 4
"""How often an outcome's age is stored in its lifetime, at least."""
_UNSTORED_MS_MAX = 3600 * 1000


class OutcomeExpiry:
    """The ages of one coordinator's outcomes."""

    def __init__(self) -> None:
        self._ended_s: dict[int, float] = {}
        self._began_s = math.inf

    def advance(self, transactions: state.Transactions, now_s: float) -> list[Entry]:
        """Return the entries that delete outcomes or store their ages; ``now_s`` is monotonic."""
        before, self._ended_s, entries = self._ended_s, {}, []
        self._began_s = min(self._began_s, now_s)
        unstored_ms_max = min(max(1, (now_s - self._began_s) * 1000 / 2), _UNSTORED_MS_MAX)
        for each, value in transactions.by_id.items():
            if value.reused or each in transactions.incomplete:
                continue
            ended_s = before.get(each, now_s - value.age_ms / 1000)
            age_ms = int((now_s - ended_s) * 1000)
            keep_ms = state.KEEP_ABORTED_MS if value.imposed else state.KEEP_MS
            if age_ms >= keep_ms:
                entries.append(Entry(state.key_of(each), None))
                continue
            self._ended_s[each] = ended_s
            if age_ms - value.age_ms >= min(keep_ms // _STORES_MIN, unstored_ms_max):
                entries.append(Entry(state.key_of(each), value._replace(age_ms=age_ms)))
        return entries
