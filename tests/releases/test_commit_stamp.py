"""Every way to build StreamBus records the right commit, or none."""

import shutil
import sys
import zipfile

import pytest

from tests.releases.archive import ROOT, run
from tests.support.slices import full_only
from tools.version_numbers import current

PROGRAMS = {
    "client": "from streambus_client._cli import main; main()",
    "migrate": "from streambus_migrate.cli import main; main()",
    "broker": "import runpy; runpy.run_module('streambus_broker', run_name='__main__')",
}
HEALTH = """
from streambus_broker import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol import HealthRequest
from tests.broker.raw import RawClient

with EmbeddedBroker() as bus, RawClient(bus.address) as earlier_client, Admin(bus.address) as admin:
    (health,) = admin.health()
    print(earlier_client.call(HealthRequest(), 1).release, health.release, health.commit)
"""


def commit_all(folder):
    run("git", "init", cwd=folder)
    run("git", "add", ".", cwd=folder)
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    run("git", *identity, "commit", "--no-gpg-sign", "--no-verify", "-m", "All", cwd=folder)
    return run("git", "rev-parse", "HEAD", cwd=folder)[:8]


@pytest.fixture
def source(tmp_path):
    folder = tmp_path / "source"
    shutil.copytree(ROOT / "packages", folder / "packages", ignore=lambda *_: ["__pycache__"])
    for file in ROOT.iterdir():
        if file.is_file() and file.name != ".git":
            shutil.copy(file, folder)
    return folder


def build(project, target, *variables):
    run("env", *variables, sys.executable, "-m", "hatchling", "build", "-t", target, cwd=project)
    (file,) = project.glob("dist/*.whl" if target == "wheel" else "dist/*.tar.gz")
    return file


def assert_shows(commit, project, *variables):
    """Build a wheel, and run each of its programs with ``--version``."""
    site = project / "dist" / "site"
    with zipfile.ZipFile(build(project, "wheel", *variables)) as wheel:
        wheel.extractall(site)
    shown = {
        run(sys.executable, "-B", "-c", program, "--version", cwd=site).split(" ", 1)[1]
        for name, program in PROGRAMS.items()
        if (site / f"streambus_{name}").exists()
    }
    assert shown == {f"{current()} (commit {commit})\n"}


@pytest.mark.parametrize(
    "project", [pytest.param(".", marks=full_only), "packages/streambus-migrate"]
)
def test_an_sdist_keeps_the_commit(source, project, tmp_path):
    commit = commit_all(source)
    run("tar", "-xf", build(source / project, "sdist"), cwd=tmp_path)
    assert_shows(commit, *tmp_path.glob("streambus*"))
    assert run("git", "status", "--porcelain", cwd=source) == ""


def test_a_clone_reports_changes_to_its_packages(source):
    commit, client = commit_all(source), source / "packages/streambus-client"
    (source / "notes.txt").touch()
    assert_shows(commit, client)
    (client / "src/streambus_client/added.py").touch()
    assert_shows(f"{commit}-modified", client)
    unbuilt = run(sys.executable, "-m", "streambus_client", "--version", cwd=client / "src")
    assert f"{commit}-modified" in unbuilt


def test_a_git_archive_keeps_the_commit(source, tmp_path):
    commit = commit_all(source)
    run("git", "archive", "-o", tmp_path / "source.tar", "HEAD", cwd=source)
    run("tar", "-xf", "source.tar", cwd=tmp_path)
    broker = tmp_path / "packages/streambus-broker"
    assert_shows(commit, broker)
    reported = run("env", f"PYTHONPATH={ROOT}", sys.executable, "-c", HEALTH, cwd=broker / "src")
    assert reported.split() == [current(), current(), commit]


def test_a_copy_knows_only_the_commit_that_it_is_given(source, tmp_path):
    commit_all(tmp_path)  # another project's repository
    client = source / "packages/streambus-client"
    assert_shows("unknown", client)
    assert_shows("0123abcd-modified", client, "STREAMBUS_BUILD_COMMIT=0123abcd-dirty")
    with pytest.raises(AssertionError, match="not a commit hash"):
        build(client, "wheel", "STREAMBUS_BUILD_COMMIT=main")
