"""Tracks the rows that a sink lacks because their only change omits a TOAST value. Pure.

Compaction or retention may have removed the row's complete record. During a snapshot that record
can also follow the change, so the sink continues, and reports the row until it arrives.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from xxhash import xxh64_intdigest

from streambus_connect._rows.changes import Effect, to_json

if TYPE_CHECKING:
    from collections.abc import Sequence

_ROWS_MAX = 1000


def _digest(effect: Effect) -> int:
    return xxh64_intdigest(to_json(sorted(effect.key.items())))


def absent_after(
    before: frozenset[int] | None, effects: Sequence[Effect], unmatched: Sequence[Effect]
) -> frozenset[int]:
    """The digests of absent keys after a write, in which ``unmatched`` effects found no row."""
    left = before.difference(map(_digest, effects)) if before else frozenset()
    return left.union(map(_digest, unmatched[: _ROWS_MAX - len(left)]))
