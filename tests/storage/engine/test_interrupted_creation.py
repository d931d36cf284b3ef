"""A tree in a directory whose creator was killed before the directory's name was durable."""

from __future__ import annotations

from streambus_storage import LSMTree
from streambus_storage.testing import SimulatedWorld


def test_tree_survives_in_directory_created_by_another_process() -> None:
    world = SimulatedWorld(1)
    world.disk.make_directory("/data/deep/tree")  # and the process dies, with nothing synced
    killed = world.process_kill()
    with LSMTree.open("/data/deep/tree", killed.options()) as tree:
        tree.put(b"a", b"1", sync=True)
        cut = killed.power_cut("drop")
    with LSMTree.open("/data/deep/tree", cut.options(), create=False) as tree:
        assert tree[b"a"] == b"1"
