"""Transactions: every order of events of a small case, and long random runs, on the pure cores."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest

from streambus_broker.coordinators.entries import State
from tests.support.slices import sliced
from tests.transactions.world import World

if TYPE_CHECKING:
    from collections.abc import Iterator


def orders(world: World, depth: int) -> Iterator[World]:
    """Every distinct state reachable within the given number of events."""
    front, seen = [world], set()
    for _ in range(depth):
        behind = []
        for before in front:
            for event in before.events():
                after = before.copy()
                after.apply_event(event)
                state = after.fingerprint()
                if state not in seen:
                    seen.add(state)
                    behind.append(after)
                    yield after
        front = behind


def random_run(seed: int, events: int = 60) -> World:
    """Let anything happen in any order, then let everything arrive."""
    rng, world = random.Random(seed), World()
    for _ in range(events):
        happens = world.events()
        usual = [event for event in happens if event[0] == "deliver"]
        world.apply_event(rng.choice(usual if usual and rng.random() < 0.8 else happens))
    world.quiesce()
    return world


def test_run_without_faults_commits_everything() -> None:
    world = World()
    world.quiesce()
    assert list(world.answered.values()) == [State.COMMITTED, State.COMMITTED]


def test_no_order_of_events_breaks_a_transaction() -> None:
    count = 0
    for world in orders(World(), 4):
        world.copy().quiesce()
        count += 1
    assert count > 500


@pytest.mark.parametrize("first", sliced(ci=[0], full=range(0, 1000, 250)))
def test_long_runs(first: int) -> None:
    outcomes = [
        state for seed in range(first, first + 250) for state in random_run(seed).answered.values()
    ]
    assert outcomes.count(State.COMMITTED) > 20
    assert outcomes.count(State.ABORTED) > 20
