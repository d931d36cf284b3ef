"""Secondary instances see consistent snapshots and catch up with a running writer."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from typing import TYPE_CHECKING

import pytest

from streambus_storage import (
    ClosedError,
    CorruptionError,
    LSMTree,
    Options,
    ReadOnlyError,
    ThreadScheduler,
    WaitTimeoutError,
    WriteBatch,
)
from tests.storage.scenarios.disk import PATH, SMALL, new_world, open_tree
from tests.support.slices import sliced

if TYPE_CHECKING:
    from pathlib import Path

WRITER = """
import sys
from streambus_storage import LSMTree, Options

with LSMTree.open("tree", Options(memtable_bytes=500_000)) as tree:
    for number in range(10**9):
        with tree.batch() as batch:  # every key gets the same number: a moment has one number
            for key in range(100):
                batch.put(b"%04d" % key, b"%08d" % number + bytes(1_000))
        if number == 20:
            print("ready", flush=True)
"""


def seen(tree: LSMTree) -> int:
    """The number that all keys have; of a torn moment there would be two."""
    [number] = {value[:8] for _, value in tree.scan()}
    return int(number)


def test_reader_sees_consistent_snapshots_of_busy_writer(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", WRITER], cwd=tmp_path, stdout=subprocess.PIPE
    ) as writer:
        try:
            assert writer.stdout is not None
            assert writer.stdout.readline()
            numbers: list[int] = []
            with LSMTree.open(tmp_path / "tree", read_only=True) as follower:
                end = time.monotonic() + sliced(ci=1, full=4)
                while time.monotonic() < end or len(set(numbers)) < 20:
                    with LSMTree.open(tmp_path / "tree", read_only=True) as reader:
                        numbers.append(seen(reader))
                    follower.catch_up()
                    numbers.append(seen(follower))
                    assert int((follower.get(b"0042") or b"")[:8]) == numbers[-1]
        finally:
            writer.kill()
    assert numbers == sorted(numbers)


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=5)))
def test_secondary_matches_writer(seed: int) -> None:
    print(f"seed {seed}")
    source = random.Random(seed)
    world = new_world(seed)
    tree = open_tree(world, memtable_bytes=20_000)
    follower = LSMTree.open(PATH, world.options(**SMALL), read_only=True)
    kept = []
    for number in range(400):
        kind = source.random()
        key = b"%03d" % source.randrange(300)
        if kind < 0.6:
            tree.put(key, source.randbytes(source.choice((5, 700))))
        elif kind < 0.75:
            batch = WriteBatch()
            batch.put(key, b"batch")
            batch.delete_range(key, b"%03d" % source.randrange(int(key), 301))
            batch.put(b"%03d" % source.randrange(300), b"after")
            tree.write(batch)
        elif kind < 0.8:
            tree.flush()
        elif kind < 0.82:
            tree.compact()
        elif kind < 0.85:
            tree.ingest((b"%03d" % each, b"load %d" % number) for each in range(100, 110))
        elif kind < 0.86:
            tree.close()
            tree = open_tree(world, memtable_bytes=20_000)
        elif kind < 0.95:
            before = dict(follower.scan())
            kept.append((follower.snapshot(), before))
            assert follower.catch_up() == tree.last_sequence
            assert dict(follower.scan()) == dict(tree.scan())
            assert [follower.get(each) for each in before] == [tree.get(each) for each in before]
    for snapshot, before in kept:
        assert dict(snapshot.scan()) == before
        snapshot.close()
    assert follower.catch_up() == follower.catch_up()
    follower.close()
    with pytest.raises(ClosedError):
        follower.catch_up()
    tree.close()


def test_writer_is_always_current_and_secondary_writes_nothing(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        sequence = tree.put(b"a", b"1")
        assert tree.catch_up() == sequence
        with LSMTree.open(tmp_path / "tree", read_only=True) as follower:
            with pytest.raises(ReadOnlyError):
                follower.put(b"a", b"2")
            assert follower.last_sequence == sequence


def test_secondary_reports_replaced_tree(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        tree.put(b"a", b"1")
    follower = LSMTree.open(tmp_path / "tree", read_only=True)
    (tmp_path / "tree").rename(tmp_path / "old")
    with LSMTree.open(tmp_path / "tree") as tree:
        tree.put(b"b", b"2")
        with pytest.raises(ClosedError, match="another tree"):
            follower.catch_up()
    assert dict(follower.scan()) == {b"a": b"1"}
    follower.close()


def test_secondary_reports_a_replacement_that_lacks_its_segments(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        for value in (b"1", b"2", b"3"):
            tree.put(b"a", value)
            tree.flush()
    with LSMTree.open(tmp_path / "tree", read_only=True) as follower:
        (tmp_path / "tree").rename(tmp_path / "old")
        LSMTree.open(tmp_path / "tree").close()
        with pytest.raises(ClosedError, match="another tree"):
            follower.catch_up()
        assert dict(follower.scan()) == {b"a": b"3"}


def test_corruption_is_reported_and_exposes_no_new_data(tmp_path: Path) -> None:
    options = Options(helper_processes=False)
    with LSMTree.open(tmp_path / "tree", options) as tree:
        tree.put(b"a", b"1")
        with LSMTree.open(tmp_path / "tree", read_only=True) as follower:
            tree.put(b"b", b"2")
            tree.flush()
            [table] = (tmp_path / "tree").glob("*.sst")
            table.rename(tmp_path / "away")
            with pytest.raises(CorruptionError, match="missing"):
                follower.catch_up()
            assert dict(follower.scan()) == {b"a": b"1"}
            (tmp_path / "away").rename(table)
            follower.catch_up()
            assert dict(follower.scan()) == {b"a": b"1", b"b": b"2"}


def test_reader_gives_up_on_a_writer_that_is_always_faster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streambus_storage._engine.secondary.ATTEMPT_SECONDS_MAX", 0.1)
    with LSMTree.open(tmp_path / "tree", Options(helper_processes=False)) as tree:

        class Late(ThreadScheduler):
            """While the reader pauses, the writer continues."""

            def pause(self, seconds: float) -> None:
                tree.put(b"b", b"2")
                tree.flush()

        tree.put(b"a", b"1")
        tree.flush()
        [table] = (tmp_path / "tree").glob("*.sst")
        table.rename(tmp_path / "away")  # as if the reader always came too late for a table
        with pytest.raises(WaitTimeoutError, match="the writer modified the tree"):
            LSMTree.open(tmp_path / "tree", Options(scheduler=Late()), read_only=True)
        (tmp_path / "away").rename(table)
