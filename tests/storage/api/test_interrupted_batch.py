"""A batch whose `put` was interrupted between key and value made its tree fail when written."""

from __future__ import annotations

from itertools import count

import pytest

from streambus_storage import InvalidArgumentError, WriteBatch
from tests.storage.engine.test_interruptions import interrupted_at
from tests.storage.scenarios.disk import contents, new_world, open_tree


def test_batch_with_a_key_that_lacks_its_value_is_refused() -> None:
    batch = WriteBatch()
    for moment in count(1):
        with interrupted_at(moment) as left:
            batch.put(b"a", b"1")
        assert not left[0], "no interruption came between key and value"
        if batch.keys:
            break
    batch.put(b"b", b"2")
    world = new_world()
    with open_tree(world) as tree:
        with pytest.raises(InvalidArgumentError, match="interrupted"):
            tree.write(batch)
        tree.put(b"c", b"3")
    assert contents(world) == {b"c": b"3"}
