"""Fits the wait after a failed attempt into the record's remaining retention. Pure."""

from __future__ import annotations

_MARGIN_MS_MAX = 600_000
"""The time that a shortened wait leaves for the next attempt: a handler's default timeout."""


def _margin_ms(retention_ms: float) -> float:
    return min(retention_ms / 10, _MARGIN_MS_MAX)


def allows_shorter_wait(left_ms: float, retention_ms: float) -> bool:
    """Whether enough retention is left to shorten a wait, instead of giving the record up."""
    return left_ms > 2 * _margin_ms(retention_ms)


def fit_wait_ms(wait_ms: int, left_ms: float, retention_ms: float) -> int | None:
    """Return the wait, or a shorter one; None to give the record up before it expires.

    A record that is past its retention, as with an old timestamp, lasts until the next check of
    the log. So it keeps its short waits.
    """
    margin_ms = _margin_ms(retention_ms)
    if wait_ms <= (left_ms if left_ms >= 0 else margin_ms):
        return wait_ms
    return int(left_ms - margin_ms) if allows_shorter_wait(left_ms, retention_ms) else None
