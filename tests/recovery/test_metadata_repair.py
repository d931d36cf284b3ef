"""`storage repair` of the metadata tree."""

from random import Random

import msgpack
import pytest

from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_broker.testing import SimulationError
from streambus_storage import LSMTree
from tests.recovery.recoveries import LoneRepair


class LostRevocation(LoneRepair):
    tree, marker = "/broker/meta", b"harmless"


def test_a_broker_does_not_serve_with_a_gap_in_its_metadata():
    recovery = LostRevocation()
    site = recovery.site

    async def program():
        async with site.connected():
            await site.admin.alter_grants("ann", add=["admin"])
            await site.admin.alter_grants("ann", add=["read harmless"], remove=["admin"])
            await site.admin.create_topic("later")
            await recovery.recover()

    with pytest.raises(SimulationError, match="does not follow the one before it"):
        site.run(program)


def test_compacted_entries_that_a_repair_brings_back_are_ignored(tmp_path):
    with LSMTree.open(tmp_path) as tree:
        for index in (1, 2, 3):
            tree.put(b"raft/log/" + index.to_bytes(8), msgpack.packb([1, 0, b""]))
        tree.put(b"raft/start", msgpack.packb([2, 1]))
        log = TreeLogStorage(tree, Random(0))
        assert (log.first_index(), log.last_index()) == (3, 3)
