"""``streambus tier`` and the metrics, on a broker that tiers to an encrypted folder."""

import asyncio
import json
import re
import shlex
from types import SimpleNamespace

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.http.metrics.broker import Metrics
from streambus_client import Admin, Producer
from tests.remote.support import SETTINGS, TIERED
from tests.repository.conftest import ROOT
from tests.support.command_line import streambus
from tests.support.teams import Team, log_in
from tests.support.waiting import wait_until


def run(broker, line, code=0):
    done = streambus(*shlex.split(line), address=broker.address)
    assert done.returncode == code, done
    return (done.stdout + done.stderr).decode()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder, key = tmp_path_factory.mktemp("tier"), tmp_path_factory.mktemp("keys") / "key"
    streambus("backup", "key", str(key))
    settings = SETTINGS | {"tier_key": str(key)}
    with EmbeddedBroker(**settings) as broker, Admin(broker.address) as admin:
        run(broker, f"tier start {folder}")
        admin.create_topic("t", config=TIERED)
        with Producer(broker.address) as producer:
            for _ in range(3):
                producer.send("t", bytes(5000))
        wait_until(lambda: admin.describe_tiering().partitions[0].local_bytes == 0, pause_s=0.1)
        # A slow upload is repeated, and its first object is deleted after the delay.
        wait_until(lambda: len(list(folder.rglob("segment*"))) == 3, pause_s=0.1)
        yield SimpleNamespace(
            address=broker.address, broker=broker.broker, folder=folder,
            verify=f"tier verify --key {key}",
        )  # fmt: skip


def test_status_topic_and_metrics_agree(site):
    [partition] = json.loads(run(site, "tier status -o json"))["partitions"]
    [described] = json.loads(run(site, "topic describe t -o json"))["partitions"]
    size_bytes = partition["remote_bytes"]
    assert described["remote_bytes"] == size_bytes > 15_000
    assert re.search(r"0 B +14\.\d KiB", run(site, "topic describe t"))
    assert re.search(r"\nt +14\.\d KiB +0 B +0 B", run(site, "tier status"))
    page = asyncio.run(Metrics(site.broker).render("small", [])).decode()
    for name in ("remote_bytes", "local_deleted_bytes_total"):
        assert f"\nstreambus_tier_{name} {size_bytes}" in page
    uploads = int(re.search(r"\nstreambus_tier_uploaded_segments_total (\d+)", page)[1])
    assert uploads >= 3
    assert f"\nstreambus_tier_uploaded_bytes_total {size_bytes // 3 * uploads}" in page


def test_start_offset_metrics_include_remote_records(site):
    for page, name, offset in (
        ("detail", "streambus_partition_log_start_offset", 0),
        ("detail", "streambus_partition_local_start_offset", 3),
        ("kafka", "kafka_topic_partition_oldest_offset", 0),
    ):
        text = asyncio.run(Metrics(site.broker).render(page, [])).decode()
        assert f'{name}{{partition="0",topic="t"}} {offset}' in text


def test_verify_names_every_damaged_range(site):
    assert "3 segments" in run(site, site.verify)
    first, _, last = sorted(site.folder.rglob("segment*"))
    manifest = max(site.folder.rglob("manifest*"))
    saved = {each: each.read_bytes() for each in (first, last, manifest)}
    try:
        first.write_bytes(saved[first][:100] + bytes(16) + saved[first][116:])
        last.unlink()
        damaged, missing = run(site, site.verify, 8).splitlines()
        assert re.search(f"t-0: offsets 0 to 0: .*{first.name}", damaged)
        assert re.search(f"offsets 2 to 2: .*{last.name} is missing", missing)
        assert run(site, f"{site.verify} --sample 0", 8).splitlines() == [missing]
        manifest.unlink()
        assert "offsets 0 to 2" in run(site, site.verify, 8)
    finally:
        for path, content in saved.items():
            path.write_bytes(content)


def test_export_prints_the_records_of_the_listed_segments_once(site):
    export = site.verify.replace("verify", "export 99")
    assert "held/99 is missing" in run(site, export, 1)
    names = sorted(str(each.relative_to(site.folder)) for each in site.folder.rglob("segment*"))
    (site.folder / "held").mkdir(exist_ok=True)
    (site.folder / "held/99").write_text("\n".join([*names[1:], names[-1]]))
    assert [json.loads(each)["offset"] for each in run(site, export).splitlines()] == [1, 2]


def test_start_fails_only_while_records_are_missing(site, tmp_path):
    start, segment = f"tier start {site.folder}", max(site.folder.rglob("segment*"))
    moved = segment.rename(tmp_path / "segment")
    try:
        assert "t[0]: offsets 2 to 2 are missing" in run(site, start, 8)
    finally:
        moved.rename(segment)
    max(site.folder.rglob("manifest*")).unlink()
    assert "was rebuilt" in run(site, start)


def test_a_missing_or_wrong_key_is_not_damage(site, tmp_path):
    assert "--key" in run(site, "tier verify", 1)
    assert "key" in run(site, f"tier verify --key {tmp_path}/other", 1)
    run(site, f"backup key {tmp_path}/other")
    assert "--key" in run(site, f"tier verify --key {tmp_path}/other", 1)


def test_a_store_with_records_cannot_be_left(site, tmp_path):
    for line in ("tier stop", f"tier start {tmp_path}"):
        assert "only copy of records" in run(site, line, 1)
    assert not list(tmp_path.iterdir())


def test_bad_locations_are_refused_and_the_guide_runs(tmp_path, monkeypatch):
    guide = (ROOT / "docs/operations/tiered-storage.md").read_text(encoding="utf-8")
    with Team("events") as broker, monkeypatch.context() as patch:
        log_in(patch, broker.root)
        for url in ("''", "relative", "ftp://host/x", tmp_path / "absent"):
            assert "cannot start" in run(broker, f"tier start {url}", 1)
        for command in ("status", "verify"):
            assert "has no store" in run(broker, f"tier {command}", 1)
        lines = re.findall(r"(?m)^streambus ([^#\n]+)", guide)
        assert len(lines) >= 5
        for line in lines:
            log_in(patch, broker.root if line.startswith("tier ") else broker.security)
            run(broker, line.replace("/mnt/tier", str(tmp_path)))


def test_nested_locations_are_refused_and_secrets_are_not_repeated(tmp_path):
    with EmbeddedBroker(data_dir=str(tmp_path / "data")) as broker:
        for name in ("data/tier", "store/tier", "store2/backup"):
            (tmp_path / name).mkdir(parents=True)
        (tmp_path / "alias").symlink_to(tmp_path / "data/tier")
        run(broker, f"backup start {tmp_path}/store")
        for name in ("", "data", "data/tier", "alias", "store", "store/tier"):
            assert "overlaps" in run(broker, f"tier start {tmp_path}/{name}", 1)
        run(broker, f"tier start {tmp_path}/store2")
        for name in ("", "store2", "store2/backup"):
            assert "overlaps" in run(broker, f"backup start {tmp_path}/{name}", 1)
        for url in ("share://user:hunter2@tier", "tier?signature=hunter2"):
            assert "hunter2" not in run(broker, f"tier start {url}", 1)
