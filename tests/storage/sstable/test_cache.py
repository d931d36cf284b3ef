"""Admission of blocks to a full cache by gets and short scans."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

import pytest

from streambus_storage import LSMTree, Options
from streambus_storage._sstable.cache import MISSES_TO_ADMIT
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

BLOCK_KEYS = 40
BLOCKS = 200
CACHED_BLOCKS = 20

READS: list[Callable[[LSMTree, bytes], object]] = [
    LSMTree.get,
    lambda tree, key: list(tree.scan(key, limit=2)),
]


@pytest.fixture
def tree(tmp_path: Path) -> Iterator[LSMTree]:
    options = Options(block_bytes=BLOCK_KEYS * 100, cache_bytes=CACHED_BLOCKS * 4_600)
    with LSMTree.open(tmp_path / "tree", options) as opened:
        opened.ingest((b"%06d" % number, b"v" * 94) for number in range(BLOCKS * BLOCK_KEYS))
        yield opened


def misses(tree: LSMTree, read: Callable[[LSMTree, bytes], object], blocks: range) -> int:
    """Read from each of these blocks once, and count those that came from the disk."""
    before = tree.stats().cache_misses
    for block in blocks:
        read(tree, b"%06d" % (block * BLOCK_KEYS))
    return tree.stats().cache_misses - before


@pytest.mark.parametrize("read", READS)
def test_blocks_read_once_evict_no_others(
    tree: LSMTree, read: Callable[[LSMTree, bytes], object]
) -> None:
    assert misses(tree, read, range(10)) == 10
    assert misses(tree, read, range(10, BLOCKS)) == BLOCKS - 10
    assert misses(tree, read, range(10)) == 0


@pytest.mark.parametrize("read", READS)
def test_full_cache_adapts_to_new_working_set(
    tree: LSMTree, read: Callable[[LSMTree, bytes], object]
) -> None:
    misses(tree, read, range(100))
    others = range(100, 100 + CACHED_BLOCKS - 1)
    rounds = [misses(tree, read, others) for _ in range(MISSES_TO_ADMIT + 1)]
    assert rounds == [len(others)] * MISSES_TO_ADMIT + [0]


def test_blocks_of_deleted_tables_are_replaced_on_the_first_miss(tree: LSMTree) -> None:
    misses(tree, LSMTree.get, range(100))
    [old_table] = map(weakref.ref, tree._store.current_state().tables.by_number.values())
    tree.put(b"000001", b"w" * 94)
    tree.compact()
    wait_until(lambda: old_table() is None, "the compaction to release its input")
    assert [misses(tree, LSMTree.get, range(1, 20, 2)) for _ in range(2)] == [10, 0]
