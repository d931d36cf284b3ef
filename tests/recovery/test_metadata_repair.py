"""`storage repair` of the metadata tree."""

import shutil
from random import Random

import msgpack
import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.errors import StoredStateError
from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_broker.testing import SimulationError
from streambus_client import Admin, Consumer, Producer
from streambus_raft import new_membership
from streambus_storage import LSMTree, repair
from tests.broker.conftest import config_for
from tests.recovery.recoveries import LoneRepair
from tests.recovery.support import run_recover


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

    with pytest.raises(SimulationError, match=r"gap in its metadata.*streambus recover /broker"):
        site.run(program)


def test_compacted_entries_that_a_repair_brings_back_are_ignored(tmp_path):
    with LSMTree.open(tmp_path) as tree:
        for index in (1, 2, 3):
            tree.put(b"raft/log/" + index.to_bytes(8), msgpack.packb([1, 0, b""]))
        tree.put(b"raft/start", msgpack.packb([2, 1]))
        log = TreeLogStorage(tree, Random(0))
        assert (log.first_index(), log.last_index()) == (3, 3)


def test_recover_keeps_the_topics_before_a_gap_with_all_their_records(tmp_path):
    with (
        EmbeddedBroker(config_for(tmp_path / "old")) as old,
        Admin(old.address) as admin,
        Producer(old.address) as producer,
    ):
        for name in ("kept", "damaged-entry", "later"):
            admin.create_topic(name, partitions=1)
            assert producer.send("kept", name.encode()).offset >= 0
        assert producer.send("later", b"unreadable").offset == 0
        image = shutil.copytree(tmp_path / "old", tmp_path / "image")
    for path in (image / "meta").glob("*.wal"):
        path.write_bytes(path.read_bytes().replace(b"damaged-entry", bytes(13)))
    assert repair(image / "meta").lost
    with (
        pytest.raises(StoredStateError, match="streambus recover"),
        EmbeddedBroker(config_for(image)),
    ):
        pass
    warnings = str(run_recover(image)["warnings"])
    assert "lost: topics" in warnings
    assert "partitions of lost topics stay on disk" in warnings
    with EmbeddedBroker(config_for(image)) as new, Producer(new.address) as producer:
        assert "later" not in new.broker.node.state.topics
        assert producer.send("kept", b"new").offset == 3
        with Consumer(new.address, "kept", start="earliest") as consumer:
            values = [each.value for each in consumer.poll(timeout=60)]
        assert values == [b"kept", b"damaged-entry", b"later", b"new"]


@pytest.mark.parametrize(("missing", "last"), [(1, 6), (3, 6), (4, 3), (5, 4)])
def test_a_salvaged_log_ends_at_the_first_gap_after_its_snapshot(tmp_path, missing, last):
    with LSMTree.open(tmp_path) as tree:
        for index in range(1, 7):
            tree.put(b"raft/log/" + index.to_bytes(8), msgpack.packb([1, 0, b""]))
        TreeLogStorage(tree, Random(0)).save_snapshot(3, new_membership([1], []), [b"state"])
        tree.delete(b"raft/log/" + missing.to_bytes(8))
        log = TreeLogStorage(tree, Random(0), salvage=True)
        assert (log.has_gap, log.last_index()) == (True, last)
