"""Periodic progress reports for a copy."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Self

from streambus_client.errors import InputError
from streambus_client.inputs.quantities import parse_size
from streambus_migrate.errors import PlanError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_migrate.copying.copier import Copier

_REPORT_INTERVAL_S = 5.0


def parse_bytes(text: str) -> int:
    """Parse a human-readable size; 0 for an empty string.

    Raises:
        PlanError: The text is not a size.
    """
    if not text:
        return 0
    has_short_unit = text.strip().lower().endswith(("k", "m", "g"))  # --rate takes 20M as 20MB
    try:
        size_bytes = parse_size(f"{text.strip()}B" if has_short_unit else text)
    except InputError as error:
        raise PlanError(str(error)) from error
    if size_bytes < 0:
        raise PlanError(f"{text!r} is negative; write 20MB, for example")
    return size_bytes


def format_progress(
    copied_bytes: int,
    records: int,
    lag: int | None,
    bytes_per_s: float,
    remaining_s: float,
    stopped_count: int,
) -> str:
    """Format one line of copy progress; a ``lag`` of None means that the source is unreachable."""
    done = (
        f"{copied_bytes / 1e6:,.0f} MB copied, {records:,} records, {bytes_per_s / 1e6:,.1f} MB/s"
    )
    if stopped_count:
        done += f"; {stopped_count:,} topics are stopped"
    if lag is None:
        return f"{done}; the source does not respond"
    if not lag:
        return done if stopped_count else f"{done}; caught up"
    left = f", about {remaining_s:,.0f} s left" if remaining_s else ""
    return f"{done}; {lag:,} offsets behind{left}"


class Reporter:
    """Reports a copier's progress while the context is open.

    Args:
        copier: The copier to watch.
        tell: Called with each progress line.
    """

    def __init__(self, copier: Copier, tell: Callable[[str], None]) -> None:
        self._copier = copier
        self._notify = tell
        self._task: asyncio.Task[None] | None = None
        self._last_sample = (0.0, 0, 0)

    async def __aenter__(self) -> Self:
        self._last_sample = (asyncio.get_running_loop().time(), 0, 0)
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self._report()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_REPORT_INTERVAL_S)
            self._report()

    def _report(self) -> None:
        copier = self._copier
        now_s, copied, records = (
            asyncio.get_running_loop().time(), copier.copied_bytes, copier.copied_records,
        )  # fmt: skip
        before_s, before_bytes, before_records = self._last_sample
        elapsed_s = max(0.001, now_s - before_s)
        lag = sum(one.lag for one in copier.active)
        rate = (records - before_records) / elapsed_s
        remaining_s = lag / rate if rate else 0.0
        self._last_sample = now_s, copied, records
        known_lag = lag if copier.is_source_reachable else None
        bytes_per_s = (copied - before_bytes) / elapsed_s
        self._notify(
            format_progress(
                copied, records, known_lag, bytes_per_s, remaining_s, len(copier.stopped)
            )
        )
