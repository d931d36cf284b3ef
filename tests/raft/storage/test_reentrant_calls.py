"""A call from a signal handler, at each line of another call, works or raises at once."""

import contextlib
import os
import sys
from itertools import count
from random import Random

import pytest

import streambus_raft
from streambus_raft import FileLogStorage
from streambus_raft.errors import ReentrantCallError, StorageError
from streambus_raft.testing import SimulatedFileSystem
from tests.raft.storage.test_file import MEMBERS, write_of
from tests.support.interruptions import interrupted_at

HOME = os.path.dirname(streambus_raft.__file__)
CALLS = {
    "write": lambda storage: storage.write(write_of(4, 1)),
    "sync": FileLogStorage.sync,
    "save_snapshot": lambda storage: storage.save_snapshot(2, MEMBERS, [b"state"]),
    "compact": lambda storage: storage.compact(1),
    "close": FileLogStorage.close,
}


def run_interrupted(storage, call, step, handler):
    """Return what became of the handler at the ``step``-th line; None if there is no such line."""
    steps, outcomes = count(1), [None]

    def trace(frame, event, _):
        if not frame.f_code.co_filename.startswith(HOME):
            return None
        if event == "line" and next(steps) == step:
            try:
                handler(storage)
                outcomes.append("done")
            except ReentrantCallError:
                outcomes.append("refused")
            except StorageError:  # closed
                outcomes.append("failed")
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        with contextlib.suppress(StorageError):  # the handler has closed it
            call(storage)
    finally:
        sys.settrace(before)
    return outcomes[-1]


@pytest.mark.parametrize("handler", ["sync", "close"])
@pytest.mark.parametrize("name", CALLS)
def test_handler_works_or_raises_and_loses_nothing(name, handler):
    outcomes = set()
    for step in count(1):
        files = SimulatedFileSystem(Random(1))
        storage = FileLogStorage("/log", node_id=1, files=files)
        storage.write(write_of(1, 3))
        storage.save_snapshot(1, MEMBERS, [b"state"])
        outcome = run_interrupted(storage, CALLS[name], step, CALLS[handler])
        storage.close()
        with contextlib.closing(FileLogStorage("/log", node_id=1, files=files)) as again:
            assert again.last_index() >= 3
        if outcome is None:
            break
        outcomes.add(outcome)
    assert "done" in outcomes
    assert "refused" in outcomes or (handler, name) in (("sync", "write"), ("sync", "compact"))


@pytest.mark.parametrize("name", ["write", "sync", "save_snapshot", "compact"])
def test_the_log_closes_after_a_handler_has_raised(name):
    for moment in count(1):
        files = SimulatedFileSystem(Random(1))
        storage = FileLogStorage("/log", node_id=1, files=files)
        storage.write(write_of(1, 3))
        storage.save_snapshot(1, MEMBERS, [b"state"])
        storage.sync()
        with interrupted_at(moment, package="streambus_raft") as left:
            CALLS[name](storage)
        storage.close()
        with contextlib.closing(FileLogStorage("/log", node_id=1, files=files)) as again:
            assert again.last_index() >= 3
        if left[0]:
            break
    assert moment > 3
