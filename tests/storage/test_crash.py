"""A short run of ``hatch run crash-storage``, and proof that it detects data loss."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

import pytest

from streambus_storage import LSMTree
from streambus_storage._api.ttl import DEADLINES, ENTRIES
from tests.storage.crash import CrashLoop, ExpectedState
from tests.storage.crash_expiry import PREFIX, Cache, CacheModel, steps
from tests.storage.crash_repair import DAMAGES

if TYPE_CHECKING:
    from pathlib import Path


def test_killed_writers_lose_no_acknowledged_write(tmp_path: Path) -> None:
    loop = CrashLoop(tmp_path, seed=1)
    while loop.kills < 2 * len(DAMAGES) or len(+loop.writes) < 3:  # threads, tasks, expiring
        assert loop.kills < 100, f"some writers never wrote: {loop.writes}"
        loop.run_once()
    assert loop.killed_repairs > 0


def test_loop_detects_lost_entry(tmp_path: Path) -> None:
    loop = CrashLoop(tmp_path, seed=2)
    for _ in range(20):
        loop.run_once()
        if loop.models[0].entries:
            break
    with LSMTree.open(str(tmp_path / "tree")) as tree:
        tree.delete(loop.models[0].entries.keys()[0])
    state = ExpectedState(tmp_path / "expected")
    state.clear()
    with pytest.raises(AssertionError, match="1 keys"):
        loop._verify(state, 99)
    state.close()


@pytest.mark.parametrize(("part", "complaint"), [(ENTRIES, "differ"), (DEADLINES, "outlast")])
def test_loop_detects_partial_ttl_write(tmp_path: Path, part: bytes, complaint: str) -> None:
    model, count = CacheModel(), 100
    with LSMTree.open(tmp_path / "tree") as tree:
        cache = Cache(tree, model.now)
        for step in islice(steps(1, 0, model.now), count):
            cache.take(step)
        tree.prefixed(PREFIX + part).delete_range(None, None)
        with pytest.raises(AssertionError, match=complaint):
            model.verify(tree, steps(1, 0, model.now), count, count)
            model.verify_sweep(tree, tmp_path / "swept")
