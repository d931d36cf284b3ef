"""The command on real directories, which earlier releases have written."""

import json
import shutil

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.log.keys import partition_prefix
from streambus_broker.quorum.identity import RECOVERING_KEY
from streambus_client import Producer
from streambus_storage import LSMTree, repair
from tests.broker.conftest import config_for
from tests.recovery.support import command, run_recover
from tests.releases import samples
from tests.releases.archive import LATEST, NEWEST_FIRST, RELEASES, expected_of, unpack
from tests.support.slices import sliced


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(unpack("12d05ce1", "cluster-kill", tmp_path))
    return tmp_path


def files(folder):
    return {each: each.is_file() and each.read_bytes() for each in folder.rglob("*")}


@pytest.mark.parametrize("release", sliced(ci=[LATEST, NEWEST_FIRST[-1]], full=RELEASES))
def test_a_survivor_of_an_earlier_release_serves_everything(release, tmp_path):
    folder, expected = unpack(release, "cluster-kill", tmp_path), expected_of(release)
    expected = expected["cluster-kill"]
    report = run_recover(folder / "2")
    has_fixed_factor = release in ("d22ac96", "12d05ce1")  # later topics grow with the cluster
    assert ("`streambus topic alter orders -r 3`" in str(report["next_steps"])) == has_fixed_factor
    for topic in expected["topics"].values():
        topic["replicas"] = [[2]] * len(topic["replicas"])
    with EmbeddedBroker(config_for(folder / "2", node_id=2, group_retention_ms=10**13)) as broker:
        clients = samples.Brokers(folder, [broker.address])
        found = json.loads(json.dumps(samples.read_brokers(clients)))
        assert {key: found[key] for key in expected} == expected
        with clients.producer() as producer:
            assert producer.send("empty", b"new").offset == 0
        assert "is in use" in command(folder / "2", "--dry-run").stderr
    assert "start them instead" in command(folder / "2", "--yes").stderr


def test_a_dry_run_changes_no_byte_and_predicts_the_recovery(folder):
    before = files(folder)
    assert "orders[0-2]: newest record" in command("1", "--dry-run").stdout
    predicted = run_recover("1", "--dry-run")
    assert command("1").exit_code == 2  # no terminal to confirm on
    assert files(folder) == before
    assert run_recover("1") == run_recover("1") == predicted | {"dry_run": False, "recovered": [1]}


def test_refusals_change_no_byte(folder):
    other, single = (
        unpack("12d05ce1", "single-kill", folder),
        unpack("d22ac96", "single-stop", folder),
    )
    shutil.copytree("1/meta", "halves/meta")
    shutil.copytree("2/data", "halves/data")
    assert command("2", "--export", folder / "survey").exit_code == 0
    (folder / "cut").write_bytes((folder / "survey").read_bytes()[:-1])
    before = files(folder)
    for words, problem in [
        (("2", other / "1"), "different clusters"),
        (("1", "2"), "are a majority"),
        (("1", "./1"), "named twice"),
        (("1", "missing"), "cannot be read"),
        (("1", folder), "has no tree"),
        (("halves",), "another broker's"),
        ((single / "1",), "has no identity"),
        (("1", folder / "cut"), "incomplete survey"),
        (("1/meta/LOCK",), "neither a data directory"),
        ((folder / "survey",), "only survey files"),
        (("1", "--export", folder / "survey"), "File exists"),
    ]:
        done = command(*words, "--yes")
        assert (done.exit_code, done.stdout) == (1, "")
        assert problem in done.stderr
    assert files(folder) == before


def test_machines_with_the_same_survey_files_make_the_same_cluster(folder):
    together = run_recover("1", "2", "--force", "--dry-run")
    assert run_recover("1")["cluster_id"] != together["cluster_id"]  # broker 2 was forgotten
    surveys = [folder / "first", folder / "second"]
    for directory, survey in zip("12", surveys, strict=True):
        run_recover(directory, "--export", survey)
        assert survey.stat().st_mode & 0o077 == 0
    first, second = run_recover("1", *surveys, "--force"), run_recover(surveys[0], "2", "--force")
    assert first["cluster_id"] == second["cluster_id"] == together["cluster_id"]
    assert first["next_steps"][0].startswith("recover broker 2")
    with LSMTree.open("2/meta") as meta:  # as after a crash before the last step
        meta.put(RECOVERING_KEY, b"")
    assert run_recover("2") == second


def test_records_of_lost_topics_stay_at_level_2(folder):
    with LSMTree.open("1/data") as data:
        key, batch = data.last()
        unknown = partition_prefix(5000) + key[8:]
        data.put(unknown, batch)
    assert "lost topics stay on disk" in run_recover("1")["warnings"][1]
    with EmbeddedBroker(config_for(folder / "cluster-kill" / "1")) as embedded:
        node = embedded.broker.node
        assert node.state.cluster.level == 2
        node.loop.call_soon_threadsafe(node.strays.sweep, node.replicas)
    with LSMTree.open("1/data") as data:
        assert data.get(unknown) == batch


def test_a_damaged_survivor_is_refused_until_it_is_repaired(folder):
    path = folder / "cluster-kill" / "1"
    table = min((path / "data").glob("*.sst"))
    table.write_bytes(table.read_bytes()[:-100])
    assert "`streambus storage repair`" in command(path, "--yes").stderr
    repair(path / "data")
    assert {each["status"] for each in run_recover(path)["partitions"]} == {"possibly_behind"}
    with EmbeddedBroker(config_for(path)) as broker, Producer(broker.address) as producer:
        assert producer.send("orders", b"new", partition=0).offset > 0
