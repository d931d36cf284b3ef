"""Markers wait for the next transaction's records only if those are likely to arrive."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from streambus_broker.partitions.marker_linger import (
    BACKOFF_MARKERS,
    LINGER_S,
    LINGER_S_MAX,
    MarkerLinger,
)
from streambus_broker.testing import Simulation

if TYPE_CHECKING:
    from collections.abc import Sequence

SOON_S, LATE_S = LINGER_S / 5, 10 * LINGER_S_MAX


def waits(steps: Sequence[tuple[float, float]]) -> list[float]:
    """How long each marker waits. A step is the time to the next batch, and to its append."""
    simulation = Simulation(1)
    loop, waited = simulation.loop, []

    async def script() -> None:
        lingering = MarkerLinger(loop)
        for gap_s, announcing_s in steps:

            def write(came_s: float = loop.time()) -> None:
                waited.append(loop.time() - came_s)

            lingering.on_marker(write, announcing=False)
            await asyncio.sleep(gap_s)
            lingering.on_batch()
            await asyncio.sleep(announcing_s)
            lingering.write()

    simulation.run(script)
    return waited


def test_the_markers_of_occasional_transactions_do_not_wait() -> None:
    assert waits([(LATE_S, SOON_S)] * 3) == [0, 0, 0]


def test_markers_in_a_loop_wait_for_the_next_append_within_their_limits() -> None:
    found = waits([(SOON_S, SOON_S), (SOON_S, LATE_S), (SOON_S, 2 * LINGER_S), (LATE_S, SOON_S)])
    assert found == pytest.approx([0, LINGER_S_MAX, SOON_S + 2 * LINGER_S, LINGER_S])


def test_markers_stop_lingering_after_two_useless_waits() -> None:
    soon, late = (SOON_S, SOON_S), (LATE_S, SOON_S)
    found = waits([soon, late, soon, late, *[soon] * (BACKOFF_MARKERS + 1)])
    assert found == pytest.approx([0, LINGER_S, 0, LINGER_S, *[0] * BACKOFF_MARKERS, 2 * SOON_S])
