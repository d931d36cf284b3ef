"""Compatibility with release d22ac96: its replay rules, single brokers and offline upgrade."""

import contextlib
import itertools
import lzma
import random
import sys
from pathlib import Path

import msgpack
import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_broker.controller import commands as c
from streambus_broker.controller import format_1
from streambus_broker.controller.state import ClusterState
from streambus_broker.demo.cluster import local_addresses
from streambus_broker.errors import RefusedError, StoredStateError
from streambus_broker.log.keys import TOTALS_BYTES, epochs_key, partition_prefix
from streambus_broker.partitions.epochs import LeaderEpochs
from streambus_broker.quorum.format_1 import migrate, read_standalone
from streambus_broker.quorum.identity import Format, load_identity, storage_id_entry, stored_format
from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_client import Admin, ClientError
from streambus_protocol import read_batch_header
from streambus_storage import LSMTree
from streambus_storage.testing import PowerCut, SimulatedWorld
from tests.releases import samples
from tests.releases.archive import files_of, installed, unpack
from tests.releases.format_1_histories import SNAPSHOT_AT, checksum

RELEASE = "d22ac96"
with lzma.open(Path(__file__).with_name(RELEASE) / "histories.xz") as file:
    HISTORIES = msgpack.unpackb(file.read())


def apply(state, data):
    state.index += 1
    command = c.decode_command(format_1.convert(state, data))
    with contextlib.suppress(RefusedError):
        state.adopt(format_1.evaluate(state, state.index, command))


def loaded(snapshot):
    state = ClusterState()
    state.load(snapshot)
    return state


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_replay_reaches_the_states_that_the_release_reached(from_snapshot):
    for seed, (steps, snapshot) in enumerate(HISTORIES):
        state = loaded(snapshot) if from_snapshot else ClusterState()
        for data, expected in steps[SNAPSHOT_AT if from_snapshot else 0 :]:
            apply(state, data)
            assert checksum(state) == expected, (seed, state.index, msgpack.unpackb(data))
            if state.index == 200:  # today's broker may take a snapshot while it replays
                state = loaded(state.encode())


def test_the_first_registration_of_a_later_release_ends_the_old_rules():
    state = loaded(HISTORIES[0][1])
    assert state.cluster.level == format_1.LEVEL
    register = c.RegisterBroker(9, b"i", b"s", "h", 9, None, c.LEVEL_MIN, c.LEVEL_MAX)
    apply(state, c.encode_command(register))
    assert (state.cluster.level, state.brokers[9].level_max) == (1, c.LEVEL_MAX)


def test_a_registration_of_format_1_cannot_lower_a_later_level():
    state = ClusterState()
    apply(state, c.encode_command(c.FormCluster("id", 2)))
    apply(state, msgpack.packb([1, 2, 1, b"i", b"s", "h", 1, None, 1, 1]))
    apply(state, c.encode_command(c.RegisterBroker(1, b"i", b"s", "h", 1, None, 0, 0)))
    assert (state.cluster.level, state.brokers) == (2, {})


@pytest.fixture
def single(tmp_path):
    return unpack(RELEASE, "single-kill", tmp_path) / "1"


def test_the_migration_finds_the_leader_epochs_of_each_log(single):
    config = BrokerConfig(data_dir=str(single))
    with LSMTree.open(single / "meta") as meta, LSMTree.open(single / "data") as data:
        partitions = read_standalone(meta, config).topics["orders"].partitions
        migrate(meta, data, config, random.Random(1))
        for record in partitions:
            scanned = LeaderEpochs()
            for _, value in data.scan(prefix=partition_prefix(record.partition_id)):
                header = read_batch_header(value, TOTALS_BYTES)
                scanned.assign(header.leader_epoch, header.base_offset)
            assert len(scanned.epochs) == 3
            assert scanned.latest < record.leader_epoch
            assert data.get(epochs_key(record.partition_id)) == scanned.encode()


def open_and_migrate(world):
    """Open the data as a starting broker does; return the metadata and the records."""
    meta, data = (LSMTree.open(f"/{name}", world.options()) for name in ("meta", "data"))
    if stored_format(meta, "/", 1) == Format.SINGLE_1:
        migrate(meta, data, BrokerConfig(), world.random)
    assert load_identity(meta, data, "/", 1, world.random).founders == (1,)
    log = TreeLogStorage(meta, world.random)
    snapshot = log.read_snapshot(log.snapshot(), 0, 1 << 20)
    found = (
        snapshot,
        [(key, bytes(value)) for key, value in data.scan() if key != storage_id_entry(b"")[0]],
    )
    meta.close()
    data.close()
    return found


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # a power cut closes no tree
def test_the_migration_survives_a_power_cut_at_any_call(single):
    before = SimulatedWorld(1)
    for name in ("meta", "data"):
        before.disk.make_directory(f"/{name}")
        for path in (single / name).iterdir():
            file = before.disk.create(f"/{name}/{path.name}")
            file.append(b"" if path.name == "RESERVE" else path.read_bytes())
            file.sync()
            file.close()
        before.disk.sync_directory(f"/{name}")
    before.disk.sync_directory("/")
    expected = open_and_migrate(before.power_cut())
    for number in itertools.count(1):
        world = before.power_cut()
        world.disk.cut_at(number)
        try:
            open_and_migrate(world)
        except PowerCut:
            assert open_and_migrate(world.power_cut()) == expected, number
        else:
            break
    assert number > 20


@pytest.mark.parametrize(
    "settings", [{"join": "127.0.0.1:1"}, {"voters": "1@127.0.0.1:1,2@127.0.0.1:2,3@127.0.0.1:3"}]
)
def test_a_single_broker_is_not_merged_into_a_cluster(single, settings):
    before = files_of(single)
    config = BrokerConfig(data_dir=str(single), listen="127.0.0.1:0", http="off", **settings)
    with pytest.raises(StoredStateError, match="belongs to a single broker"):
        EmbeddedBroker(config).start()
    assert files_of(single) == before


def test_a_single_broker_keeps_its_node_id(single):
    before = files_of(single)
    config = BrokerConfig(data_dir=str(single), listen="127.0.0.1:0", http="off", node_id=3)
    with pytest.raises(StoredStateError, match="belongs to node 1, this is node 3"):
        EmbeddedBroker(config).start()
    assert files_of(single) == before


@pytest.mark.parametrize("meta", ["missing", "empty", "later format"])
def test_records_that_cannot_be_identified_are_refused_unchanged(single, meta):
    (single / "meta").rename(single.parent / "aside")
    if meta != "missing":
        with LSMTree.open(single / "meta") as tree:
            if meta == "later format":
                tree.put(b"format", msgpack.packb(7))
    before = files_of(single)
    problem = "format 7" if meta == "later format" else "has records, and its metadata is gone"
    with pytest.raises(StoredStateError, match=problem):
        EmbeddedBroker(BrokerConfig(data_dir=str(single), listen="127.0.0.1:0", http="off")).start()
    assert files_of(single) == before


def test_a_mixed_start_is_refused_and_a_full_stop_upgrades(tmp_path, tmp_path_factory):
    old = installed(RELEASE, tmp_path_factory.mktemp("release"))
    addresses = local_addresses(3)
    with samples.Brokers(tmp_path, addresses, python=old) as brokers:
        samples.write_topics(brokers.start())
        expected = samples.read_brokers(brokers, has_format_2=False)
        brokers.end("stop", 3)
        before, brokers.python = files_of(tmp_path / "3"), sys.executable
        brokers.launch(3)
        assert brokers.processes.pop(3).wait(60) == 1
        assert "stop all brokers, then start all of them with this release" in brokers.log(3)
        assert files_of(tmp_path / "3") == before

        brokers.end("kill")
        brokers.launch(1)
        brokers.launch(2)
        with Admin(addresses[:2]) as admin:
            samples.wait_for(lambda: has_created(admin, "new"), "two brokers have upgraded")
        brokers.python = old  # a broker of the old release that starts last is not let in
        brokers.launch(3)
        samples.wait_for(lambda: "broker 3 runs release d22ac96" in brokers.log(1), "a refusal")
        brokers.end("stop", 3)
        brokers.python = sys.executable
        brokers.launch(3)
        samples.wait_for(brokers.is_in_sync, "all brokers are in sync")
        assert samples.read_brokers(brokers)["topics"]["orders"] == expected["topics"]["orders"]


def has_created(admin, topic):
    with contextlib.suppress(ClientError):
        admin.create_topic(topic, replication_factor=2)
    with contextlib.suppress(ClientError):
        return admin.describe_topic(topic)
    return None
