"""TTL: expired entries are never visible, and are removed incrementally."""

from __future__ import annotations

import random
import threading
from typing import TYPE_CHECKING

import pytest

from streambus_storage import Expiring, InvalidArgumentError, LSMTree, NotFoundError
from streambus_storage.testing import SimulatedWorld
from tests.storage.scenarios.disk import new_world, open_tree, record_cuts

if TYPE_CHECKING:
    from pathlib import Path


class Clock:
    """Seconds since the epoch, as the test says."""

    def __init__(self) -> None:
        self.now = 1_700_000_000.0

    def __call__(self) -> float:
        return self.now


@pytest.mark.parametrize("seed", range(4))
def test_expired_entries_are_hidden_and_removed(seed: int) -> None:
    source, clock, world = random.Random(seed), Clock(), new_world(seed)
    expected: dict[bytes, tuple[bytes, float | None]] = {}
    with open_tree(world, memtable_bytes=20_000) as tree:
        cache = Expiring(tree.named("cache"), clock=clock)
        for number in range(800):
            key = b"%03d" % source.randrange(200)
            kind = source.random()
            if kind < 0.7:
                ttl = source.choice((None, 0.001, 5, 60, 3_600))
                cache.put(key, b"%d" % number, ttl_seconds=ttl)
                expected[key] = b"%d" % number, None if ttl is None else clock.now + ttl
            elif kind < 0.8:
                cache.delete(key)
                expected.pop(key, None)
            elif kind < 0.82:
                cache = Expiring(tree.named("cache"), clock=clock)  # as after a restart
            clock.now += source.choice((0, 0.25, 1, 30))
            living = {k: v for k, (v, end) in expected.items() if end is None or end > clock.now}
            assert cache.get(key) == living.get(key)
            assert (key in cache) == (key in living)
            if number % 50 == 0:
                assert dict(cache.scan()) == living
                assert list(cache.scan(b"1", b"2", reverse=True)) == sorted(
                    (entry for entry in living.items() if b"1" <= entry[0] < b"2"), reverse=True
                )
        stored = tree.count()
        clock.now += 10_000
        removed = cache.sweep()
        staying = sum(end is None for _, end in expected.values())
        assert removed <= stored
        assert tree.count() == staying == len(list(cache.scan()))
        assert cache.sweep() == 0


def test_remaining_ttl(tmp_path: Path) -> None:
    clock = Clock()
    with LSMTree.open(tmp_path / "tree") as tree:
        cache = Expiring(tree, clock=clock)
        cache.put(b"a", b"1", ttl_seconds=10)
        cache.put(b"b", b"2")
        clock.now += 4
        assert cache.ttl_seconds(b"a") == 6
        assert cache.ttl_seconds(b"b") is None
        clock.now += 6
        assert cache.get(b"a", b"gone") == b"gone"
        with pytest.raises(NotFoundError):
            cache.ttl_seconds(b"a")
        for wrong in (0, -1, float("nan"), float("inf")):
            with pytest.raises(InvalidArgumentError):
                cache.put(b"c", b"", ttl_seconds=wrong)
        assert b"c" not in cache


def test_concurrent_sweeps_lose_nothing(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        cache = Expiring(tree)
        fresh = [b"%d" % number for number in range(20)]

        def work(seed: int) -> None:
            source = random.Random(seed)
            for _ in range(400):
                cache.put(source.choice(fresh), b"old", ttl_seconds=0.001)
                cache.put(b"%d/%d" % (seed, source.randrange(50)), b"new", ttl_seconds=1_000)

        threads = [threading.Thread(target=work, args=(seed,)) for seed in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        written = {b"%d/%d" % (seed, number) for seed in range(3) for number in range(50)}
        assert {key for key, value in cache.scan() if value == b"new"} == written


def test_power_cut_leaves_no_entry_without_its_deadline() -> None:
    clock, world = Clock(), new_world()
    with open_tree(world, memtable_bytes=4_000) as tree:
        cache = Expiring(tree, clock=clock)
        disks = record_cuts(world)
        for number in range(100):
            cache.put(b"%d" % (number % 30), bytes(100), ttl_seconds=5)
            clock.now += 1
        world.disk.on_call = None
    for disk in disks[:: len(disks) // 20]:
        with open_tree(SimulatedWorld(disk=disk)) as tree:
            later = Clock()
            later.now = clock.now + 100
            Expiring(tree, clock=later).sweep()
            assert tree.count() == 0
