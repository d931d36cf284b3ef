"""Data that a release stored opens whole, after a clean stop and after SIGKILL."""

import json
import shutil
from functools import partial

import pytest

from streambus_broker.controller.commands import LEVEL_MAX
from streambus_broker.controller.state import ClusterState
from streambus_broker.demo.cluster import local_addresses
from streambus_broker.environment import Environment
from streambus_broker.recovery.directory_reader import read_survivor
from streambus_client import QueueConsumer, TopicPartition
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_storage import LSMTree
from tests.releases import samples
from tests.releases.archive import LATEST, NEWEST_FIRST, RELEASES, expected_of, unpack
from tests.releases.forked_brokers import fork_server
from tests.support.slices import full_only, sliced


@pytest.fixture(scope="module")
def forked():
    """`samples.Brokers` with a quicker start."""
    with fork_server() as spawn:
        yield partial(samples.Brokers, spawn=spawn)


def oldest_with(sample):
    return [each for each in NEWEST_FIRST if sample in expected_of(each)][-1]


def marks_of(release, sample):
    """CI opens all of the last release, the oldest of each kind, and the basics of the others."""
    is_oldest = release == oldest_with(sample) and not sample.endswith("-stop")
    is_basic = sample in ("tree-kill", "raft-kill", "single-kill")
    return () if release == LATEST or is_oldest or is_basic else full_only


def each_sample(*kinds):
    cases = [
        pytest.param(
            release, sample, expected, id=f"{release}-{sample}", marks=marks_of(release, sample)
        )
        for release in RELEASES
        for sample, expected in expected_of(release).items()
        if sample.split("-")[0] in kinds
    ]
    assert cases
    return pytest.mark.parametrize(("release", "sample", "expected"), cases)


def read(brokers, expected):
    found = json.loads(json.dumps(samples.read_brokers(brokers)))
    return {key: found[key] for key in expected}


def test_both_first_releases_are_recorded():
    assert {"d22ac96", "12d05ce1"} <= set(RELEASES)


@each_sample("tree")
def test_a_tree_opens_and_survives_compaction(release, sample, expected, tmp_path):
    folder = unpack(release, sample, tmp_path)
    assert samples.read_tree(folder) == expected
    for name in expected:
        with LSMTree.open(folder / name, create=False) as tree:
            tree.compact()
    assert samples.read_tree(folder) == expected


@each_sample("raft")
def test_raft_logs_open(release, sample, expected, tmp_path):
    assert samples.read_raft(unpack(release, sample, tmp_path)) == expected


def check_revocations(folder):
    """No request lists them, and a stored certificate or token would expire."""
    state = ClusterState.decode(read_survivor(str(folder / "1"), Environment()).survey.metadata)
    assert set(state.revoked) == {"user former@example.com", "token former@example.com"}
    assert len(state.join_tokens) == 1


@each_sample("single", "cluster", "secured", "copy")
def test_brokers_serve_their_data_before_and_after_the_upgrade_is_final(
    release, sample, expected, tmp_path, forked
):
    folder = unpack(release, sample, tmp_path)
    if sample.startswith("secured") and "payments" in expected_of(release)["single-stop"]:
        check_revocations(folder)  # from 0.10.0 on
    addresses = local_addresses(len(list(folder.iterdir())))
    with forked(folder, addresses, *samples.flags()) as brokers:
        assert read(brokers.start(), expected) == expected
        with brokers.admin() as admin:
            admin.alter_cluster({"level": LEVEL_MAX})
            admin.create_topic("new")
            ends = [each.latest for each in admin.offsets("orders")]
        brokers.end("kill")
        after = read(brokers.start(), expected)
        assert after["topics"].pop("new")["records"][0] == 0
        assert after == expected
        if not sample.startswith("copy"):  # the copy of a link takes no writes
            with brokers.producer() as producer:
                sent = [producer.send("orders", b"later", partition=each) for each in range(3)]
            assert [each.offset for each in sent] == ends


def check_remote_logs(folder, expected):
    (address,) = local_addresses(1, consecutive=2)
    with samples.tiered_brokers(folder, address) as brokers, brokers.admin() as admin:
        assert len({each.replicas for each in admin.describe_topic("orders").partitions}) == 2
        assert read(brokers, expected) == expected
        before = samples.records_of(brokers, "orders")
        if any(each.name == "mail" for each in admin.list_groups()):
            keyed = [(each[0], each[3]) for each in before if each[3] is not None]
            blocked = sum(each.blocked for each in admin.describe_queue("mail").partitions)
            assert blocked == len(keyed) - len(set(keyed)) > 0
        admin.alter_cluster({"level": LEVEL_MAX})
        admin.start_tiering(samples.STORE, take_over=True)
        with brokers.producer() as producer:
            producer.send("orders", b"later", partition=2)
        samples.wait_until_remote(admin)
        *after, last = samples.records_of(brokers, "orders")
        assert (after, last[4]) == (before, b"later")


def check_outage(folder, expected):
    """See `samples.write_outage`."""

    def pending():
        return [any(folder.glob(x)) for x in ("store/damage/*", "1/**/tier-spool/*")]

    assert all(pending())
    (address,) = local_addresses(1, consecutive=2)
    with samples.tiered_brokers(folder, address) as brokers, brokers.admin() as admin:
        [held] = (each for each in folder.glob("store/held/*") if each.read_bytes())
        assert len(brokers.output("tier", "export", held.name).splitlines()) == 5
        admin.start_tiering(samples.STORE, take_over=True)
        samples.wait_for(lambda: not any(pending()), "the store is repaired")
        assert {x: samples.digest(samples.records_of(brokers, x)) for x in expected} == expected
        with QueueConsumer(address, "backlog", group="mail") as queue:
            assert sorted(next(queue).offset for _ in range(5)) == list(range(5))
        assert admin.describe_queue("mail").unfinished == 5
        options = "--topic=backlog", "--as=copy", "--inexact", "--yes"
        brokers.output("restore", folder / "backup", *options)
        assert [(x[1], x[4]) for x in samples.records_of(brokers, "copy")] == [(5, b"local")]


def check_rebuild(folder, expected):
    """A new cluster reads the description that the release has left in its store."""
    (new := folder / "new").mkdir()
    store = shutil.copytree(folder / "store", new / "store")
    with samples.Brokers(new, local_addresses(1), "--tier-key", folder / "key") as brokers:
        with brokers.start().admin() as admin:
            admin.rebuild_from_tier(str(store))
        found = read(brokers, expected)
    assert found["schemas"] == expected["schemas"]
    assert found["topics"]["orders"]["records"] == expected["topics"]["orders"]["records"]


@each_sample("tiered", "outage")
def test_processes_read_and_extend_their_remote_logs(release, sample, expected, tmp_path):
    folder = unpack(release, sample, tmp_path)
    if sample == "tiered-kill" and release != "0.8.0":  # which wrote no description
        check_rebuild(folder, expected)
    (check_outage if sample == "outage" else check_remote_logs)(folder, expected)


@each_sample("connectors")
def test_connectors_resume_at_their_positions(release, sample, expected, tmp_path):
    folder = unpack(release, sample, tmp_path)
    assert samples.read_sinks(folder) == expected
    for section in read_sections(folder / "connect.toml"):
        if section.name in expected:  # without its positions, a sink would use its group's offsets
            connector = load_connector(section)
            sink = connector.plugin(connector.settings, connector.context(None))
            stored = sink.positions([TopicPartition("numbers", each) for each in (0, 1)])
            assert sum(each.offset for each in stored.values()) >= len(expected[section.name])
    with samples.Brokers(folder, local_addresses(1), *samples.flags()) as brokers:
        found = samples.run_connectors(brokers.start(), 20)
    assert found == {sink: list(range(20)) for sink in expected}


@each_sample("backup")
def test_a_backup_is_restored(release, sample, expected, tmp_path, forked):
    backup = unpack(release, sample, tmp_path)
    with forked(tmp_path, local_addresses(1), *samples.flags()) as brokers:
        done = brokers.start().command("restore", backup, "--yes")
        assert done.returncode == 0, done.stderr
        assert read(brokers, expected) == expected


@pytest.mark.parametrize("release", sliced(ci=[LATEST, NEWEST_FIRST[-1]], full=RELEASES))
def test_a_single_broker_grows_into_a_cluster_with_its_records(release, tmp_path, forked):
    folder, expected = unpack(release, "single-kill", tmp_path), expected_of(release)["single-kill"]
    first, second = local_addresses(2)
    (tmp_path / "second").mkdir()
    with (
        forked(folder, [first]) as old,
        forked(tmp_path / "second", [second], "--node-id", "2", "--join", first) as new,
        old.start().admin() as admin,
    ):
        new.launch(1)
        samples.wait_for(lambda: len(admin.cluster().brokers) == 2, "the second broker has joined")
        admin.reassign({("orders", number): [2] for number in range(3)})
        samples.wait_for(
            lambda: {each.replicas for each in admin.describe_topic("orders").partitions} == {(2,)},
            "the partitions have moved",
        )
        records = samples.digest(samples.records_of(new, "orders"))
        assert records == expected["topics"]["orders"]["records"]
