"""The upgrade guide's commands take a running cluster from a release to HEAD, and back."""

import json
import os
import re
import subprocess
import sys

import pytest

from streambus_broker import __version__
from streambus_broker.demo.cluster import local_addresses
from tests.releases import samples
from tests.releases.archive import ROOT, UV, files_of, installed, run
from tests.support.slices import full_only
from tools import versions_document

GUIDE = ROOT / "docs/operations/upgrading.md"
RELEASES = json.loads(versions_document.RELEASES.read_text())
FINGERPRINTS = {each.get("commit"): each.get("fingerprint") for each in RELEASES}


def blocks(heading, page=GUIDE):
    section = page.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?s)```sh\n(.*?)```", section)


def modules(environment):
    return {path: x for path, x in files_of(environment / "lib").items() if path.suffix == ".py"}


def shell_for(brokers):
    """Return a function that runs a block of the guide on the brokers' environment."""
    scripts = brokers.python.parent
    variables = {name: x for name, x in os.environ.items() if not name.startswith("PYTHON")} | {
        "PATH": f"{scripts}:{os.environ['PATH']}",
        "STREAMBUS_BROKERS": brokers.address,
        "TMPDIR": str(brokers.folder),
        "PIP_COMPILE": "false",
    }
    head = run("git", "rev-parse", "HEAD", cwd=ROOT).strip()

    def shell(script, commit=head, succeeds=True):
        script = script.replace("/opt/streambus", str(scripts.parent))
        script = script.replace("URL@COMMIT", f"file://localhost{ROOT}@{commit}")
        done = subprocess.run(
            script, shell=True, cwd=brokers.folder, env=variables, capture_output=True, text=True
        )
        assert (done.returncode == 0) == succeeds, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    return shell


@full_only  # mostly pip's work; test_mixed_releases.py upgrades and rolls back in CI
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("release", "is_bundle"), [("12d05ce1", False), ("ef0dfa7e", True)])
def test_upgrade_and_rollback(release, is_bundle, tmp_path):
    python, environment = installed(release, tmp_path, "pip"), tmp_path / "venv"
    if is_bundle:
        names = [each.name for each in tmp_path.glob("source/packages/*")]
        run(*UV, "pip", "uninstall", "--python", python, *names, cwd=tmp_path)
        run(*UV, "pip", "install", "--python", python, "./source", cwd=tmp_path)
    head, before = run("git", "rev-parse", "HEAD", cwd=ROOT).strip(), modules(environment)
    brokers, sent = samples.Brokers(tmp_path, local_addresses(3), python=python), []
    shell = shell_for(brokers)

    def follow(heading):
        output = "".join(map(shell, blocks(heading)))
        with brokers.producer() as producer:
            producer.send("steps", heading.encode())
        sent.append(heading)
        assert shell("streambus consume steps --exit").splitlines() == sent
        return output

    def commits():
        report = json.loads(shell("streambus cluster upgrade -o json"))
        return [each["commit"] for each in report["brokers"]]

    (identify,) = blocks("Identify an installation", versions_document.DOCUMENT)
    assert shell(identify).strip() == FINGERPRINTS[release]
    with brokers:
        with brokers.start().admin() as admin:
            admin.create_topic("steps", partitions=1, replication_factor=3)
        follow("Keep the former release")
        shell(blocks("Install")[0], commit="no-such-commit", succeeds=False)
        assert modules(environment) == before
        assert head[:8] in follow("Install").splitlines()[-1]
        shell(blocks("Keep the former release")[0], succeeds=False)  # it would lose the copy
        assert commits() == [None] * 3
        follow("Restart")
        assert follow("Check").count(head[:8]) == 3
        assert commits() == [head[:8]] * 3

        follow("Roll back")
        shell(blocks("Roll back")[0], succeeds=False)  # it would delete the only installation
        assert modules(environment) == before
        with brokers.admin() as admin:
            assert [each.release for each in admin.health()] == ["0.1.0"] * 3

        if is_bundle:
            for heading in ("Keep the former release", "Install", "Restart", "Finalize"):
                follow(heading)
            assert "nothing to do" in shell("streambus cluster upgrade -o json")


def older_python():
    command = [*UV, "python", "find", "--system", "--no-project", ">=3.11,<3.14"]
    found = subprocess.run(command, capture_output=True, text=True)
    if found.returncode:
        pytest.skip("needs Python 3.11, 3.12 or 3.13 on PATH")
    return found.stdout.strip()


@full_only
@pytest.mark.timeout(900)
def test_upgrade_and_rollback_from_an_older_python(tmp_path):
    """The brokers share one environment, so they stand for one host."""
    python = installed("53f7d7d3", tmp_path, "pip", interpreter=older_python())
    brokers = samples.Brokers(tmp_path, local_addresses(3), python=python)
    shell = shell_for(brokers)
    before = modules(tmp_path / "venv")
    build, replace = (
        each.replace("python3.14", os.path.realpath(sys.executable))
        for each in blocks("From earlier releases")
    )

    def start_and_write(value):
        with brokers.start().producer() as producer:
            producer.send("steps", value)
        with brokers.admin() as admin:
            return {each.release for each in admin.health()}

    with brokers:
        with brokers.start().admin() as admin:
            admin.create_topic("steps", partitions=1, replication_factor=3)
        shell(*blocks("Keep the former release"))
        shell(blocks("Install")[0], succeeds=False)
        assert modules(tmp_path / "venv") == before

        kept = shell(build + 'echo "new=$new"').splitlines()[-1]
        brokers.end("stop")
        shell(f"new=\n{replace}", succeeds=False)  # as in another shell
        shell(build + replace, commit="no-such-commit", succeeds=False)
        assert modules(tmp_path / "venv") == before
        shell(f"{kept}\n{replace}")
        assert start_and_write(b"upgraded") == {__version__}

        brokers.end("stop")
        shell(blocks("Roll back")[0])
        assert start_and_write(b"rolled back") == {"0.10.0"}
        assert shell("streambus consume steps --exit").splitlines() == ["upgraded", "rolled back"]
