"""A Ctrl-C just after the manifest's sync removed tables that the manifest named already."""

from __future__ import annotations

import contextlib
from itertools import count
from typing import TYPE_CHECKING

import pytest

from streambus_storage import LSMTree, Options, TreeFailedError, repair
from tests.storage.engine.test_interruptions import interrupted_at
from tests.storage.scenarios.disk import PATH, SMALL, after_kill, contents, new_world, open_tree
from tests.support.interruptions import Interrupted

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_storage.testing import Call, SimulatedWorld


# Python ignores an exception in a destructor, with a warning.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_interrupted_ingest_is_atomic(tmp_path: Path) -> None:
    options = Options(helper_processes=False, reserve_bytes=0)
    load = {b"a": b"loaded", b"b": b"loaded"}
    for moment in count(1, 7):
        written = {}
        with LSMTree.open(tmp_path / str(moment), options) as tree:
            with interrupted_at(moment) as left:
                tree.ingest(load.items())
            with contextlib.suppress(TreeFailedError):
                tree.put(b"a", b"later")
                written[b"a"] = b"later"
        with LSMTree.open(tmp_path / str(moment), options) as tree:
            assert dict(tree.scan()) in (written, load | written), moment
        if left[0] > 0:
            break
    assert moment > 100


def interrupt_call(world: SimulatedWorld, nth: int) -> None:
    calls = count(1)

    def look(_call: Call) -> None:
        if next(calls) == nth:
            raise Interrupted

    world.disk.on_call = look


def test_interrupted_repair_loses_nothing() -> None:
    before = new_world()
    with open_tree(before) as tree:
        tree.put(b"in the log", b"1")
    for nth in count(1):
        world, report = after_kill(before), None
        interrupt_call(world, nth)
        with contextlib.suppress(Interrupted):
            report = repair(PATH, world.options(**SMALL))
        world.disk.on_call = None
        assert contents(world) == {b"in the log": b"1"}, nth
        if report is not None:
            break
    assert nth > 10
