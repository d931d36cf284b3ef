"""Exceptions from signal handlers at every point where Python can raise them.

Python runs handlers when a function begins and when a call returns. A profiler hook sees the same
events and raises at the n-th event, so the tests do not depend on signal timing.
"""

from __future__ import annotations

import functools
import threading
from itertools import count
from typing import TYPE_CHECKING

import pytest

from streambus_storage import LSMTree, Options, ThreadScheduler
from tests.support import interruptions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

# Python ignores an exception in a destructor, with a warning.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

OPTIONS = Options(memtable_bytes=50_000, helper_processes=False, raw_values_in_log=True)
PACKAGE = "streambus_storage"
interrupted_at = functools.partial(interruptions.interrupted_at, package=PACKAGE)


def moments(step: int) -> Iterator[int]:
    """Every moment at first, then one in ``step``."""
    yield from range(1, 40)
    yield from count(40, step)


def entries(tree: LSMTree) -> int:
    return sum(1 for _ in tree.scan())


def test_interrupted_wakeup_loses_no_later_wakeup() -> None:
    ran = threading.Semaphore(0)

    def step() -> bool:
        ran.release()
        return False

    worker = ThreadScheduler().worker("test", step)
    worker.wake()
    assert ran.acquire(timeout=60)
    for moment in count(1):
        with interrupted_at(moment, deeper=True) as left:
            worker.wake()
        while ran.acquire(timeout=0.01):  # it sleeps again
            pass
        worker.wake()
        assert ran.acquire(timeout=60), f"never woken after an interruption at moment {moment}"
        if left[0] > 0:
            break
    assert moment > 3
    worker.stop()


def test_interrupted_opening_leaves_no_lock(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
        tree.put(b"a", b"1")
    for moment in moments(step=23):
        opened: list[LSMTree] = []
        with interrupted_at(moment) as left:
            opened.append(LSMTree.open(tmp_path / "tree", OPTIONS))
        for tree in opened:
            tree.close()
        with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
            assert tree.get(b"a") == b"1"
        if left[0] > 0:
            break
    assert moment > 100


def test_interrupted_close_can_be_finished(tmp_path: Path) -> None:
    for moment in moments(step=23):
        tree = LSMTree.open(tmp_path / "tree", OPTIONS)
        tree.put(b"%06d" % moment, b"x" * 20_000)
        with interrupted_at(moment) as left:
            tree.close()
        tree.close()
        with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
            assert tree.get(b"%06d" % moment) == b"x" * 20_000
            tree.delete_range(None, None)
        if left[0] > 0:
            break
    assert moment > 100


def use_scan(tree: LSMTree) -> None:
    entries(tree)


def use_snapshot(tree: LSMTree) -> None:
    with tree.snapshot() as snapshot:
        snapshot.get(b"a")


def use_flush(tree: LSMTree) -> None:
    tree.put(b"b", b"2")
    tree.flush()


def use_sync(tree: LSMTree) -> None:
    sequence = tree.put(b"b", b"2")
    tree.wait_durable(sequence, timeout=60)


def use_many_puts(tree: LSMTree) -> None:
    for number in range(12):
        tree.put(b"c%d" % number, b"x" * 10_000)


def use_compact(tree: LSMTree) -> None:
    tree.delete_range(b"b", None)
    tree.compact()


def use_short_scans(tree: LSMTree) -> None:
    list(tree.scan(limit=3))
    list(tree.keys(limit=3, reverse=True))


def use_transaction(tree: LSMTree) -> None:
    tree.transact(lambda own: own.put(b"sum", own.get(b"sum", b"") + b"1"))


def use_large_batch(tree: LSMTree) -> None:
    with tree.batch() as batch:
        for number in range(12):
            batch.put(b"d%d" % number, b"x" * 10_000)


@pytest.mark.parametrize(
    "use",
    [
        use_scan,
        use_snapshot,
        use_flush,
        use_sync,
        use_many_puts,
        use_compact,
        use_short_scans,
        use_transaction,
        use_large_batch,
    ],
)
def test_tree_continues_after_interruption(use: Callable[[LSMTree], None], tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
        tree.put(b"a", b"1")
        for moment in moments(step=23):
            with interrupted_at(moment) as left:
                use(tree)
            assert tree.get(b"a") == b"1"
            use(tree)
            if left[0] > 0:
                break
        assert moment > 10
        tree.put(b"z", b"", sync=True)
        tree.flush()
        before = dict(tree.scan())
        assert tree.verify()
    with LSMTree.open(tmp_path / "tree", OPTIONS) as tree:
        assert dict(tree.scan()) == before
