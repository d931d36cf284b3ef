"""Views of a prefix and named trees: a part of a tree behaves like a tree."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest

from streambus_storage import (
    KEY_BYTES_MAX,
    InvalidArgumentError,
    InvalidTypeError,
    LSMTree,
    Options,
    WriteBatch,
)
from streambus_storage.testing import SimulatedWorld
from tests.storage.scenarios.disk import contents, new_world, open_tree, record_cuts
from tests.support.slices import full_only

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@pytest.fixture
def tree(tmp_path: Path) -> Iterator[LSMTree]:
    with LSMTree.open(tmp_path / "tree", Options(memtable_bytes=50_000)) as tree:
        yield tree


@pytest.mark.parametrize(
    "prefix",
    [
        b"p",
        pytest.param(b"\xff", marks=full_only),
        b"a\xff\xff",
        pytest.param(b"", marks=full_only),
        pytest.param(b"x" * 1_000, marks=full_only),
    ],
)
def test_view_behaves_like_separate_tree(tree: LSMTree, tmp_path: Path, prefix: bytes) -> None:
    """The same random calls, on a view and on a tree; neighbours of the prefix stay as they are."""
    around = {} if not prefix else {prefix[:-1]: b"before", b"\xff" * 2_000: b"after"}
    around = {key: value for key, value in around.items() if not key.startswith(prefix)}
    for key, value in around.items():
        tree.put(key, value)
    view, source = tree.prefixed(prefix), random.Random(len(prefix))
    with LSMTree.open(tmp_path / "alone") as alone:
        for _ in range(250):
            kind = source.randrange(8)
            low, high = sorted(source.randbytes(source.randrange(3)) for _ in range(2))
            start = source.choice((low, None))
            stop = source.choice((high, None))
            rare = source.random() < 0.1
            results: list[Any] = []
            for each in (view, alone):
                if kind < 3:
                    each.put(high, low)
                elif kind == 3:
                    each.delete(low)
                elif kind == 4 and rare:
                    each.delete_range(start, stop)
                elif kind == 5:
                    with each.batch() as batch:
                        batch.put(low, b"batch")
                        batch.delete_range(low, high)
                        batch.put(high, b"batch")
                elif kind == 6:
                    with each.transaction() as own:
                        own.put(low, b"own")
                        results.append((list(own.scan(start, stop)), own.get(high)))
                with each.snapshot() as snapshot, each.cursor(start, stop) as cursor:
                    results.append(
                        (
                            list(each.scan(start, stop)),
                            list(each.keys(start, stop, prefix=low[:1], reverse=True, limit=5)),
                            each.count(start, stop),
                            (each.first(), each.last(low[:1]), each.get(low), low in each),
                            (list(snapshot), snapshot.get(low)),
                            (cursor.seek(low) and cursor.key, cursor.prev() and cursor.key),
                        )
                    )
            half = len(results) // 2
            assert results[:half] == results[half:]
    view.delete_range(None, None)
    assert dict(tree.scan()) == around


def test_named_trees_are_isolated_and_share_batches(tree: LSMTree) -> None:
    names = ["a", "ab", "b", "ä", "名前", "with space/and more"]
    for name in names:
        tree.named(name)[b"name"] = name.encode()
        tree.named(name).named("inner").put(b"k", b"v")
    tree.put(b"plain", b"")
    tree.put(b"\xffnot ours", b"")
    tree.put(b"\xff\xff", b"")
    tree.put(b"\xff\xfe\xff", b"")
    assert sorted(tree.names()) == sorted(names)
    assert tree.named("a").names() == ["inner"]
    for name in names:
        assert dict(tree.named(name).scan(stop=b"\xff")) == {b"name": name.encode()}
    with tree.batch() as batch:
        batch.named("a").put(b"1", b"a")
        batch.named("ab").delete_range(None, None)
        batch.named("b").delete(b"name")
    with tree.transaction() as own:
        assert own.named("a")[b"1"] == b"a"
        own.named("b")[b"2"] = own.named("a")[b"1"]
    with tree.snapshot() as snapshot:
        tree.named("b").delete_range(None, None)
        assert snapshot.named("b")[b"2"] == b"a"
        assert "ab" not in snapshot.names()
    assert sorted(tree.names()) == sorted(set(names) - {"ab", "b"})
    with pytest.raises(InvalidArgumentError):
        tree.named("")
    with pytest.raises(InvalidTypeError):
        tree.named(b"a")  # type: ignore[arg-type]  # that is the test


def test_prefix_and_key_are_one_key(tree: LSMTree) -> None:
    view = tree.prefixed(b"p" * 60_000)
    view.put(b"k" * (KEY_BYTES_MAX - 60_000), b"v")
    with pytest.raises(InvalidArgumentError):
        view.put(b"k" * (KEY_BYTES_MAX - 59_999), b"v")
    assert view.count() == 1
    with pytest.raises(InvalidArgumentError):
        tree.prefixed(b"p" * (KEY_BYTES_MAX + 1))


def test_batches_know_their_size_and_can_be_joined(tree: LSMTree) -> None:
    first, second = WriteBatch(), WriteBatch()
    first.put(b"ab", b"123")
    second.delete_range(b"a", b"b")
    second.put(b"ac", b"4")
    second.delete(b"x")
    assert (first.size_bytes, second.size_bytes) == (5, 6)
    first.append(second)
    first.prefixed(b"p/").append(second)
    assert (len(first), first.size_bytes) == (7, 5 + 6 + 6 + 8)
    tree.put(b"p/a", b"")
    tree.put(b"p/x", b"")
    tree.write(first)
    assert dict(tree.scan()) == {b"ac": b"4", b"p/ac": b"4"}
    with pytest.raises(InvalidTypeError):
        first.append([])  # type: ignore[arg-type]  # that is the test


@pytest.mark.parametrize("mode", ["drop", "random"])
def test_batches_across_named_trees_are_atomic_under_power_cuts(mode: Any) -> None:
    world = new_world()
    tree = open_tree(world, memtable_bytes=3_000)
    disks = record_cuts(world, mode)
    for number in range(60):
        with tree.batch(sync=number % 7 == 0) as batch:
            for name in ("left", "right"):
                batch.named(name).delete_range(None, None)
                batch.named(name).put(b"number", b"%d" % number + bytes(100))
    world.disk.on_call = None
    tree.close()
    for disk in disks[:: max(1, len(disks) // 25)]:
        left = contents(SimulatedWorld(disk=disk))
        assert len(set(left.values())) <= 1
        assert len(left) in (0, 2)
