"""Unclosed trees at exit, at garbage collection, after chdir and after fork."""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import threading
import time
import warnings
from typing import TYPE_CHECKING

import pytest

from streambus_storage import (
    ClosedError,
    LockedError,
    LSMTree,
    Options,
    StorageError,
    StorageIOError,
)
from tests.support.slices import sliced

if TYPE_CHECKING:
    from pathlib import Path

OWNER = """
import sys
from streambus_storage import LSMTree, Options

class Owner:  # closes itself when it goes, which is after the end of the program
    def __init__(self):
        self.tree = LSMTree.open("tree", Options(memtable_bytes=100_000))
        for number in range(int(sys.argv[1])):
            self.tree.put(b"%06d" % number, b"x" * 100)
    def __del__(self):
        self.tree.close()

owner = Owner()
"""

GENERATOR = """
from streambus_storage import LSMTree

def rows():
    with LSMTree.open("tree") as tree:
        tree.put(b"a", b"b")
        tree.put(b"b", b"c")
        yield from tree.scan()

reader = rows()
next(reader)
"""

LATE = """
import atexit
import streambus_storage

@atexit.register  # after the import of the package, and so before its own work at the end
def last_words():
    for number in range(1_000):
        tree.put(b"%06d" % number, b"x" * 100)
    tree.flush()

tree = streambus_storage.LSMTree.open("tree", streambus_storage.Options(memtable_bytes=10_000))
tree.put(b"a", b"b")
"""


def run(program: str, folder: Path, *arguments: str) -> None:
    """Run a program to its end, warnings being errors."""
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program, *arguments],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("program", "entries"), [(OWNER, 10), (OWNER, 5_000), (GENERATOR, 2), (LATE, 1_001)]
)
def test_program_exits_with_open_tree(program: str, entries: int, tmp_path: Path) -> None:
    run(program, tmp_path, str(entries))
    with LSMTree.open(tmp_path / "tree", create=False) as tree:
        assert len(list(tree.scan())) == entries
        assert tree.recovery.torn == []


def test_dropped_tree_releases_lock_threads_and_files(tmp_path: Path) -> None:
    gc.collect()  # earlier tests may have left files to the collector
    threads = set(threading.enumerate())  # not counted: those of earlier tests may end meanwhile
    files = set(os.listdir("/proc/self/fd") if os.path.isdir("/proc") else ())
    for number in range(5):
        tree = LSMTree.open(tmp_path / "tree")
        assert len(list(tree.scan())) == number
        tree.put(b"%d" % number, b"")
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            del tree
            gc.collect()
        assert "dropped, not closed" in str(said[0].message)
    with LSMTree.open(tmp_path / "tree") as tree:
        assert len(list(tree.scan())) == 5
    assert set(threading.enumerate()) <= threads
    if files:
        assert set(os.listdir("/proc/self/fd")) <= files


def test_scan_and_snapshot_hold_their_tree(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        tree.put(b"a", b"1")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        scan = LSMTree.open(tmp_path / "tree").scan()
        gc.collect()
        assert list(scan) == [(b"a", b"1")]
        snapshot = LSMTree.open(tmp_path / "tree", read_only=True).snapshot()
        gc.collect()
        assert snapshot.get(b"a") == b"1"
        del scan, snapshot
        gc.collect()


def test_tree_leaked_in_reference_cycle_can_be_reopened(tmp_path: Path) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        forgotten: list[object] = [LSMTree.open(tmp_path / "tree")]
        forgotten.append(forgotten)
        del forgotten
        with LSMTree.open(tmp_path / "tree"), pytest.raises(LockedError):
            LSMTree.open(tmp_path / "tree")


def test_closed_tree_is_dropped_without_warning(tmp_path: Path) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        LSMTree.open(tmp_path / "tree").close()
        gc.collect()


def test_program_may_change_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    with LSMTree.open("tree", Options(memtable_bytes=20_000)) as tree:
        assert tree.path == str(tmp_path / "tree")
        tree.put(b"first", b"1")
        monkeypatch.chdir(tmp_path / "elsewhere")
        for number in range(1_000):
            tree.put(b"%06d" % number, b"x" * 100)
        tree.compact()
        tree.checkpoint("copy")
    assert os.listdir(tmp_path / "elsewhere") == ["copy"]
    with LSMTree.open("../tree", create=False) as tree:
        assert len(list(tree.scan())) == 1_001


def test_worker_processes_find_modules_after_change_of_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "splitting.py").write_text("def part(key):\n    return key[:1]\n", "ascii")
    program = """
import os, sys
sys.path[0] = ""  # as in an interactive session
import splitting
from streambus_storage import LSMTree, Options
with LSMTree.open("tree", Options(key_partitioner=splitting.part)) as tree:
    os.chdir("elsewhere")
    for number in range(20_000):
        tree.put(b"%06d" % number, b"x")
    tree.flush()
    assert tree._flusher._helper._process is not None, "a thread had to do it"
"""
    run(program, tmp_path)


def test_relative_path_in_a_directory_that_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with pytest.raises(StorageIOError):
        LSMTree.open("tree")
    LSMTree.open(tmp_path / "tree").close()


def test_reader_continues_in_forked_child(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        tree.put(b"a", b"1")
        tree.flush()
        tree.put(b"b", b"2")
        with LSMTree.open(tmp_path / "tree", read_only=True) as reader:
            child = os.fork()
            if child == 0:
                code = 1
                try:
                    assert dict(reader.scan()) == {b"a": b"1", b"b": b"2"}
                    with pytest.raises(ClosedError):
                        tree.get(b"a")
                    reader.close()
                    code = 0
                finally:
                    os._exit(code)
            _, status = os.waitpid(child, 0)
            assert os.waitstatus_to_exitcode(status) == 0
            assert dict(reader.scan()) == {b"a": b"1", b"b": b"2"}


def test_forked_child_reads_regardless_of_parent_threads(tmp_path: Path) -> None:
    with LSMTree.open(tmp_path / "tree") as tree:
        for number in range(5_000):
            tree.put(b"%04d" % number, bytes(100))
        tree.flush()
    over, forking = threading.Event(), threading.Event()
    with LSMTree.open(tmp_path / "tree", Options(cache_bytes=50_000), read_only=True) as reader:

        def read() -> None:
            while forking.wait() and not over.is_set():
                sum(1 for _ in reader.scan(limit=300))
                reader.get(b"4000")

        threads = [threading.Thread(target=read, daemon=True) for _ in range(2)]
        for thread in threads:
            thread.start()
        for _ in range(sliced(ci=10, full=30)):
            forking.set()
            time.sleep(0.005)  # the threads resume, and the fork interrupts their reads
            child = os.fork()
            if child == 0:
                signal.alarm(20)  # kill the child if it deadlocks
                os._exit(0 if reader.count() == 5_000 and reader.get(b"0001") else 1)
            forking.clear()
            _, status = os.waitpid(child, 0)
            assert status == 0
        over.set()
        forking.set()
        for thread in threads:
            thread.join()


def test_worker_without_a_thread_runs_in_the_thread_that_wakes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)  # as at the system's limit
    with LSMTree.open(tmp_path / "tree", Options(memtable_bytes=20_000)) as tree:
        for number in range(1_000):
            tree.put(b"%06d" % number, b"x" * 100)
        assert tree.stats().flushes > 1
        tree.compact()
        errors: list[StorageError | None] = []
        tree.on_durable(tree.put(b"last", b""), errors.append)
        assert errors == [None]
        monkeypatch.undo()
        assert len(list(tree.scan())) == 1_001
