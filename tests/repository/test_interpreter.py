"""Storage, Raft and the client share no package, so each has a copy of `_interpreter.py`."""

import contextlib
import inspect
import subprocess
import sys

import pytest

import streambus_client._interpreter
import streambus_raft._interpreter
import streambus_storage._interpreter
from tests.repository.conftest import ROOT
from tests.support.interruptions import Interrupted, Storm
from tests.support.seeds import chosen_seed


@pytest.mark.parametrize("copy", [streambus_raft._interpreter, streambus_storage._interpreter])
def test_the_copies_are_equal(copy):
    assert inspect.getsource(copy) == inspect.getsource(streambus_client._interpreter)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("depth", [0, 1])
def test_an_interrupted_with_statement_leaves_the_lock_as_it_was(depth):
    lock = streambus_client._interpreter.reentrant_lock()
    for _ in range(depth):
        lock.acquire()
    with Storm(chosen_seed()) as storm:
        while storm.raised < 40:
            with contextlib.suppress(Interrupted):
                storm.armed = True
                while storm.armed:
                    with lock:
                        pass
            assert lock._recursion_count() == depth


WITHOUT_CTYPES = """
import sys
sys.modules["_ctypes"] = None
from streambus_storage import LSMTree

with LSMTree.open(sys.argv[1]) as tree:
    tree.put(b"key", b"value")
    tree.flush()
    print(tree.get(b"key"))
"""


def test_a_tree_works_in_a_python_that_was_built_without_ctypes(tmp_path):
    command = [sys.executable, "-c", WITHOUT_CTYPES, tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert (done.stdout, done.stderr) == ("b'value'\n", "")
