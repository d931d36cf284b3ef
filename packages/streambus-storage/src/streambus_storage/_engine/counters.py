"""What a running tree counts; `_stats` reports it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, eq=False, repr=False)
class Counters:
    """The counters of a running tree. Each counter is updated under its caller's lock."""

    user_bytes: int = 0
    log_bytes: int = 0
    flush_bytes: int = 0
    compaction_bytes: int = 0
    compaction_read_bytes: int = 0
    flushes: int = 0
    merges: int = 0
    moves: int = 0
    dropped_tables: int = 0
    stalls: int = 0
    stall_seconds: float = 0.0
    stall_seconds_longest: float = 0.0
    slowdowns: int = 0
    slowdown_seconds: float = 0.0
    filtered_entries: int = 0
