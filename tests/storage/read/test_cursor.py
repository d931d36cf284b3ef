"""Key-only scans, limits, counts and cursors, compared with a sorted dict."""

from __future__ import annotations

import copy
import os
import pickle
import random
from bisect import bisect_left
from typing import TYPE_CHECKING

import pytest

from streambus_storage import (
    ClosedError,
    InvalidArgumentError,
    InvalidTypeError,
    LSMTree,
    NotFoundError,
    Options,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from streambus_storage import Cursor

SMALL = Options(
    memtable_bytes=20_000, block_bytes=128, table_bytes=4_096, raw_value_bytes=64, reserve_bytes=0
)


@pytest.fixture(params=range(4))
def pair(
    request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[tuple[LSMTree, dict[bytes, bytes]]]:
    """A tree with entries in memtables and tables, deletes over them, and what it should hold."""
    print(f"seed {request.param}")
    source = random.Random(request.param)
    expected: dict[bytes, bytes] = {}
    with LSMTree.open(tmp_path / "tree", SMALL) as tree:
        for _ in range(1_500):
            key = b"%03d" % source.randrange(500)
            if source.random() < 0.8:
                expected[key] = tree[key] = source.randbytes(source.choice((3, 70)))
            elif source.random() < 0.9:
                tree.delete(key)
                expected.pop(key, None)
            else:
                stop = b"%03d" % (int(key) + 20)
                tree.delete_range(key, stop)
                expected = {k: v for k, v in expected.items() if not key <= k < stop}
        yield tree, expected


def test_keys_limits_and_counts(pair: tuple[LSMTree, dict[bytes, bytes]]) -> None:
    tree, expected = pair
    keys = sorted(expected)
    assert list(tree) == list(tree.keys()) == keys
    assert list(tree.keys(reverse=True)) == keys[::-1]
    assert dict(tree) == dict(tree.scan()) == expected
    for limit in (0, 1, 7, 100, 10_000):
        assert list(tree.keys(limit=limit)) == keys[:limit]
        assert list(tree.scan(limit=limit)) == [(key, expected[key]) for key in keys[:limit]]
        assert list(tree.keys(reverse=True, limit=limit)) == keys[::-1][:limit]
    for start, stop, prefix in ((None, None, None), (b"1", b"3", None), (b"25", None, b"2")):
        inside = [
            key
            for key in keys
            if (start or b"") <= key
            and (stop is None or key < stop)
            and key.startswith(prefix or b"")
        ]
        assert list(tree.keys(start, stop, prefix=prefix)) == inside
        assert tree.count(start, stop, prefix=prefix) == len(inside)
    with tree.snapshot() as snapshot:
        tree.delete_range(None, None)
        assert (snapshot.count(), tree.count()) == (len(keys), 0)
        assert list(snapshot) == keys


def look(cursor: Cursor) -> tuple[bytes, bytes] | None:
    return (cursor.key, cursor.value) if cursor else None


def test_cursor_moves_as_over_a_sorted_list(pair: tuple[LSMTree, dict[bytes, bytes]]) -> None:
    tree, expected = pair
    source = random.Random(len(expected))
    entries = sorted(entry for entry in expected.items() if b"1" <= entry[0] < b"4")
    keys = [key for key, _ in entries]
    at = -1  # before the first
    with tree.cursor(b"1", b"4") as cursor:
        tree.delete_range(b"2", b"3")  # the cursor stays at its moment
        tree.flush()
        for _ in range(3_000):
            kind = source.random()
            if kind < 0.4:
                there, at = cursor.next(), min(at + 1, len(keys))
            elif kind < 0.8:
                there, at = cursor.prev(), max(at - 1, -1)
            elif kind < 0.96:
                wanted = b"%03d" % source.randrange(500) + source.choice((b"", b"\0"))
                there, at = cursor.seek(wanted), bisect_left(keys, wanted)
            elif kind < 0.98:
                there, at = cursor.first(), 0
            else:
                there, at = cursor.last(), len(keys) - 1
            assert there == (0 <= at < len(keys)) == bool(cursor)
            assert look(cursor) == (entries[at] if there else None)


def test_cursor_at_no_entry_and_closed_cursors(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        cursor = tree.cursor()
        assert not cursor.next()
        assert not cursor.prev()
        with pytest.raises(NotFoundError, match="not on an entry"):
            _ = cursor.key
        with pytest.raises(KeyError):
            _ = cursor.value
        tree.put(b"a", b"1")
        assert not cursor.last(), "it shows its moment"
        cursor.close()
        cursor.close()
        with pytest.raises(ClosedError):
            cursor.first()
        cursor = tree.cursor()
        assert cursor.next()
    with pytest.raises(ClosedError):
        _ = cursor.value


def read_bytes() -> int:
    with open("/proc/self/io", encoding="ascii") as file:
        return int(next(line for line in file if line.startswith("rchar")).split()[1])


@pytest.mark.skipif(not os.path.exists("/proc/self/io"), reason="the system counts no reads")
def test_large_values_are_read_only_if_wanted(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", Options(helper_processes=False)) as tree:
        for number in range(200):
            tree.put(b"%03d" % number, bytes(100_000))
        tree.flush()
        before = read_bytes()
        assert len(list(tree.keys())) == tree.count() == 200
        with tree.cursor() as cursor:
            assert sum(cursor.next() for _ in range(200)) == 200
            assert read_bytes() - before < 1_000_000
            assert cursor.value == bytes(100_000)


def test_dict_interface(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        tree[b"a"] = b"1"
        tree[b"b"] = bytearray(b"2")
        assert tree[b"a"] == b"1"
        assert b"b" in tree
        del tree[b"b"]
        for missing in (lambda: tree[b"b"], lambda: tree.__delitem__(b"b")):
            with pytest.raises(KeyError, match="b'b'"):
                missing()
        with pytest.raises(InvalidTypeError):
            tree[b"a"] = None  # type: ignore[assignment]  # that is the test
        with pytest.raises(InvalidTypeError):
            tree.keys(limit=1.5)  # type: ignore[arg-type]  # that is the test
        with pytest.raises(InvalidArgumentError):
            tree.scan(limit=-1)
        tree[b"c"] = b"3"
        assert (list(tree), list(reversed(tree))) == ([b"a", b"c"], [b"c", b"a"])
        for spread in (copy.copy, pickle.dumps):
            with pytest.raises(TypeError, match="read_only=True"):
                spread(tree)
