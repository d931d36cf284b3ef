"""Scenario 22: iterators across flush, compaction and close, with any bounds, both ways."""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, Any

import pytest

from streambus_storage import (
    ClosedError,
    InvalidArgumentError,
    LSMTree,
    Scan,
    Snapshot,
    StorageIOError,
)
from streambus_storage.testing import random_source
from tests.storage.model import Model, Shape, apply_to_tree, random_key, random_operation
from tests.storage.option_sets import random_options
from tests.storage.scenarios.disk import new_world, open_tree
from tests.support.slices import sliced

if TYPE_CHECKING:
    import random
    from pathlib import Path

    from streambus_storage.testing import Call


@pytest.mark.parametrize("seed", range(sliced(ci=3, full=10)))
def test_22_held_iterators_match_model_at_creation(seed: int) -> None:
    draw = random_source(seed, "iterators")
    world = new_world(seed, eagerness=draw.choice((0.0, 0.5, 1.0)))
    tree = open_tree(world, **random_options(draw))
    shape = Shape(keys=80, value_bytes_max=200)
    model = Model()
    held = []
    for serial in range(250):
        operation = random_operation(draw, shape, serial)
        apply_to_tree(tree, operation)
        model.apply(operation)
        rng = draw.random()
        if rng < 0.12:
            bounds = random_bounds(draw, shape)
            held.append((tree.scan(**bounds), list(model.scan(**bounds)), bounds))
        elif rng < 0.4 and held:
            scan, expected, bounds = draw.choice(held)
            for _ in range(draw.randrange(6)):
                assert next(scan, None) == (expected.pop(0) if expected else None), bounds
        elif rng < 0.45:
            tree.flush()
        elif rng < 0.48:
            tree.compact()
        elif rng < 0.6:
            world.scheduler.run_one()
    for scan, expected, bounds in held:
        assert list(scan) == expected, bounds
    tree.close()


def random_bounds(draw: random.Random, shape: Shape) -> dict[str, Any]:
    """Bounds for a scan: none, one, both, or a prefix."""
    one, two = sorted((random_key(draw, shape), random_key(draw, shape)))
    choices: list[dict[str, Any]] = [
        {},
        {"start": one},
        {"stop": two},
        {"start": one, "stop": two},
        {"prefix": one[:1]},
        {"prefix": one},
        {"start": one, "stop": one},
    ]
    return {**draw.choice(choices), "reverse": draw.random() < 0.5}


def test_22_iterator_of_a_closed_tree_is_a_typed_error_and_never_an_early_end() -> None:
    world = new_world()
    tree = open_tree(world, cache_bytes=0)
    for number in range(500):
        tree.put(b"%03d" % number, b"v" * 30)
    tree.flush()
    scans = [tree.scan(reverse=reverse) for reverse in (False, True)]
    fresh = tree.scan()
    view = tree.snapshot()
    for scan in scans:
        next(scan)
    tree.close()
    for scan in (*scans, fresh):
        found = 0
        with pytest.raises(ClosedError):
            for _ in scan:
                found += 1
        assert found < 500
    for call in (
        lambda: view.get(b"001"),
        lambda: list(view.scan()),
        lambda: tree.get(b"001"),
        lambda: list(tree.scan()),
        lambda: tree.put(b"1", b"1"),
        lambda: tree.delete(b"1"),
        lambda: tree.delete_range(b"1", b"2"),
        lambda: tree.first(b""),
        lambda: tree.last(b""),
        lambda: tree.multi_get([b"1"]),
        lambda: b"1" in tree,
        lambda: tree.get_view(b"1"),
        lambda: tree.locate(b"1"),
        tree.snapshot,
        tree.flush,
        tree.compact,
        tree.sync,
        tree.verify,
        tree.stats,
        lambda: tree.checkpoint("/data/copy"),
        lambda: tree.on_durable(1, print),
        lambda: tree.wait_durable(10**6),
    ):
        with pytest.raises(ClosedError):
            call()
    view.close()
    tree.close()


def test_22_inverted_range_is_refused_and_an_empty_one_is_empty() -> None:
    world = new_world()
    with open_tree(world) as tree:
        tree.put(b"k", b"v")
        assert list(tree.scan(start=b"k", stop=b"k")) == []
        with pytest.raises(InvalidArgumentError):
            tree.scan(start=b"z", stop=b"a")
        with pytest.raises(InvalidArgumentError):
            tree.delete_range(b"z", b"a")
        assert list(tree.scan(prefix=b"k", start=b"a")) == [(b"k", b"v")]
        assert list(tree.scan(prefix=b"k", start=b"l")) == []
        assert list(tree.scan(prefix=b"k", stop=b"k")) == []
        assert dict(tree.scan()) == {b"k": b"v"}


def test_22_held_iterator_keeps_deleted_tables_readable() -> None:
    world = new_world()
    tree = open_tree(world, cache_bytes=0)
    expected = {b"%03d" % number: b"v" * 40 for number in range(300)}
    for key, value in expected.items():
        tree.put(key, value)
    tree.flush()
    scan = tree.scan()
    found = dict([next(scan)])
    tree.delete_range(b"", b"\xff")
    tree.flush()
    tree.compact()
    found.update(scan)
    assert found == expected
    assert dict(tree.scan()) == {}
    tree.close()


def test_22_scan_ends_early_by_close_and_by_a_with_block() -> None:
    world = new_world()
    tree = open_tree(world)
    for number in range(50):
        tree.put(b"%02d" % number, b"v")
    with tree.scan() as scan:
        assert next(scan)[0] == b"00"
    with pytest.raises(ClosedError):
        next(scan)
    scan.close()
    tree.close()


def test_22_scan_of_snapshot_continues_when_snapshot_is_closed() -> None:
    world = new_world()
    tree = open_tree(world)
    expected = [(b"%02d" % number, b"old") for number in range(50)]
    for key, value in expected:
        tree.put(key, value)
    view = tree.snapshot()
    scan = view.scan()
    view.close()
    for key, _ in expected:
        tree.put(key, b"new")
    assert list(scan) == expected
    assert set(dict(tree.scan()).values()) == {b"new"}
    tree.close()


def test_22_iterator_of_a_closed_scan_never_shows_later_writes() -> None:
    world = new_world()
    tree = open_tree(world)
    for number in range(3_000):
        tree.put(b"%04d" % number, b"old")
    scan = tree.scan()
    pairs = iter(scan)
    assert next(pairs) == (b"0000", b"old")
    scan.close()
    for number in range(3_000):
        tree.put(b"%04d" % number, b"new")
    seen: list[tuple[bytes, bytes]] = []
    with pytest.raises(ClosedError):
        for pair in pairs:
            seen.append(pair)  # noqa: PERF402 - what was seen before the error counts
    assert {value for _, value in seen} <= {b"old"}
    tree.close()


def test_22_failed_iterator_never_appears_exhausted() -> None:
    world = new_world()
    tree = open_tree(world, cache_bytes=0)
    for number in range(500):
        tree.put(b"%03d" % number, b"v" * 30)
    tree.flush()
    scan = tree.scan()
    next(scan)
    world.disk.fail("read", path=".sst", times=1)
    for _ in range(3):  # the fault is gone after the first: the scan stays broken
        with pytest.raises(StorageIOError):
            for _ in range(500):
                next(scan)
    with pytest.raises(StorageIOError):
        list(scan)
    scan.close()
    closed = tree.scan()
    closed.close()
    for _ in range(2):
        with pytest.raises(ClosedError):
            next(closed)
    tree.close()


def test_22_interrupted_iterator_never_appears_exhausted() -> None:
    world = new_world()
    tree = open_tree(world, cache_bytes=0)
    for number in range(500):
        tree.put(b"%03d" % number, b"v" * 30)
    tree.flush()
    scan = tree.scan()
    next(scan)

    def interrupt(call: Call) -> None:
        world.disk.on_call = None
        raise KeyboardInterrupt

    world.disk.on_call = interrupt
    with pytest.raises(KeyboardInterrupt):
        list(scan)
    with pytest.raises(ClosedError, match="interrupted"):
        next(scan)
    tree.close()


def test_22_scan_closed_while_it_reads_shows_nothing_more() -> None:
    world = new_world()
    tree = open_tree(world, cache_bytes=0)
    for number in range(500):
        tree.put(b"%03d" % number, b"v" * 30)
    tree.flush()
    scan = tree.scan()
    assert next(scan)[0] == b"000"

    def close(call: Call) -> None:
        world.disk.on_call = None
        scan.close()

    pairs = iter(scan)
    world.disk.on_call = close
    with pytest.raises(ClosedError):
        deque(pairs, maxlen=0)
    with pytest.raises(ClosedError):
        next(scan)
    tree.close()


def test_22_snapshot_closed_during_a_read_never_shows_later_writes() -> None:
    world = new_world()
    tree = open_tree(world)
    tree.put(b"k", b"older")
    tree.flush()
    tree.put(b"k", b"old")
    view = tree.snapshot()
    find = view._view.find  # type: ignore[union-attr]  # it is open

    class Slow:
        """The same view, for a reader whom the closing and a write overtake."""

        def find(self, key: bytes) -> object:
            view.close()
            tree.put(b"k", b"new")
            return find(key)

    view._view = Slow()  # type: ignore[assignment]  # that is the test
    with pytest.raises(ClosedError):
        view.get(b"k")
    tree.close()


def test_22_many_threads_that_close_the_same_scan_release_it_once(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        tree.put(b"k", b"v")
        kept = tree.snapshot()
        for _ in range(200):
            scan, view = tree.scan(), tree.snapshot()
            start = threading.Barrier(4)

            def close(
                start: threading.Barrier = start,
                scan: Scan[tuple[bytes, bytes]] = scan,
                view: Snapshot = view,
            ) -> None:
                start.wait()
                scan.close()
                view.close()

            threads = [threading.Thread(target=close) for _ in range(4)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            assert tree.stats().snapshots == 1
        tree.put(b"k", b"w")
        assert kept.get(b"k") == b"v"
        kept.close()
