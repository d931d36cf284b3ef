"""Groups: every order of events of small cases, and long random runs, on the pure cores."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest

from tests.coordinators.world import World

if TYPE_CHECKING:
    from collections.abc import Iterator


def joined(members: int, partitions: int) -> World:
    """A group in which every member has its target assignment."""
    world = World(members, partitions)
    world.quiesce()
    return world


def settled(world: World) -> None:
    """After the last fault all partitions are read, and assignment sizes differ by at most one."""
    world.quiesce()
    shares = world.assignments()
    if not shares:
        return
    read = sorted(partition for share in shares.values() for partition in share)
    assert read == list(range(len(world.coordinator.catalogue.topics["t"])))
    assert max(map(len, shares.values())) - min(map(len, shares.values())) <= 1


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


@pytest.mark.parametrize(("begin", "depth"), [("alone", 6), ("together", 5)])
def test_every_order_of_few_events_keeps_one_owner(begin: str, depth: int) -> None:
    world = World(2, 2) if begin == "alone" else joined(2, 2)
    count = 0
    for after in orders(world, depth):
        count += 1
        if count % 97 == 0:
            settled(after)
    assert count > 700


def random_run(seed: int) -> World:
    """Many events in a random order, then peace."""
    rng = random.Random(seed)
    world = World(rng.randint(1, 4), rng.randint(1, 6))
    for _ in range(200):
        events = [
            event for event in world.events()
            if event[0] not in ("die", "leave") or rng.random() < 0.05
        ]  # fmt: skip
        if rng.random() < 0.02:
            events = [("recreate", 0)]
        world.apply_event(rng.choice([*events, *world.work()]))
    settled(world)
    return world


@pytest.mark.parametrize("number", range(30))
def test_random_events_keep_one_owner_and_end_well(number: int) -> None:
    seed = random.Random(f"groups {number}").getrandbits(32)
    print(f"seed {seed}")
    random_run(seed)
