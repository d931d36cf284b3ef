"""The releases: their stored samples, and their packages built from the history of this clone."""

import fcntl
import json
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path

import pytest

from tests.repository.conftest import DISTRIBUTIONS, ROOT, shared_folder
from tests.repository.test_distributions import UV, run

FOLDER = Path(__file__).parent
SAMPLES, EXPECTED = "samples.tar.xz", "expected.json"
POSITIONS = "positions.tar.xz"
RELEASES = sorted(each.parent.name for each in FOLDER.glob(f"*/{SAMPLES}"))


def folder_name(release):
    """Releases that were numbered afterwards have a fingerprint, and are stored by commit."""
    return release["commit" if "fingerprint" in release else "version"]


_LISTED = json.loads((FOLDER / "releases.json").read_text())
NEWEST_FIRST = [folder_name(each) for each in _LISTED]
LATEST = NEWEST_FIRST[0]
LAST, BEFORE_LAST = [each for each in _LISTED if "commit" in each][:2]
"""The two newest releases with a commit. A release gets its commit after it passes the gate."""


def expected_of(release):
    """Sample name → the contents that the release itself read from it."""
    return json.loads((FOLDER / release / EXPECTED).read_text())


def unpack(release, sample, folder, file=SAMPLES):
    with tarfile.open(FOLDER / release / file) as archive:
        members = (each for each in archive if each.name.split("/")[0] == sample)  # in one pass
        archive.extractall(folder, members, filter="tar")
    return folder / sample


def files_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def installed(commit, folder, *more, **options):
    """Install the packages of a commit into a new environment, and return its interpreter.

    The commit's files stay in ``folder / "source"``.
    """
    return installed_from(_source_of(commit, folder), folder, *more, **options)


def _source_of(commit, folder):
    git = shutil.which("git")
    packed = git and subprocess.run([git, "archive", commit], cwd=ROOT, capture_output=True)
    if not packed or packed.returncode:
        pytest.skip(f"this clone does not reach back to commit {commit}: fetch its whole history")
    (folder / "source").mkdir()
    subprocess.run(["tar", "-x", "-C", folder / "source"], input=packed.stdout, check=True)
    return folder / "source"


def installed_beside(commit, members, folder):
    """Install some packages of a commit beside today's others, and return the interpreter.

    Other libraries come from this environment. The siblings' ranges are ignored, because releases
    up to 0.10.0 have an upper bound, and a development version accepts only itself.
    """
    source, wheels = _source_of(commit, folder), folder / "wheels"
    for name in DISTRIBUTIONS:
        is_kept = name.removeprefix("streambus-") in members
        package = (source if is_kept else ROOT) / "packages" / name
        run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", wheels, cwd=package)
    python = folder / "venv/bin/python"
    run(*UV, "venv", "--quiet", "--python", sys.executable, folder / "venv", cwd=folder)
    flags = "--quiet", "--no-deps", "--compile-bytecode", "--python", python
    run(*UV, "pip", "install", *flags, *wheels.iterdir(), cwd=folder, timeout=600)
    [site] = folder.glob("venv/lib/*/site-packages")
    (site / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    return python


def installed_from(source, folder, *more, extras="", interpreter=sys.executable):
    """Install the packages of a source tree from their wheels, the broker with ``extras``."""
    wheels, python = folder / "wheels", folder / "venv" / "bin" / "python"
    for package in sorted((source / "packages").iterdir()):
        run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", wheels, cwd=package)
    wanted = [f"{each}{extras * ('broker' in each.name)}" for each in wheels.iterdir()]
    run(*UV, "venv", "--quiet", "--python", interpreter, folder / "venv", cwd=folder)
    run(*UV, "pip", "install", "--quiet", "--python", python, *wanted, *more, cwd=folder)
    return python


def prefix_of(python: Path) -> tuple[str, ...]:
    """The command prefix that puts another environment's Python in the place of this one."""
    return "env", "-u", "PYTHONPATH", "sh", "-c", 'shift; exec "$0" "$@"', str(python)


def shared_prefix(commit, tmp_path_factory):
    """The command prefix of a release that all workers of a test run share, and none may change."""
    record = shared_folder(tmp_path_factory) / f"release-{commit}.txt"
    with record.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not record.read_text():
            record.write_text(str(installed(commit, tmp_path_factory.mktemp("release"))))
        return prefix_of(Path(record.read_text()))


def connectors_of(version, folder):
    """An archive with the package `streambus_connect` of a release, for ``PYTHONPATH``."""
    [commit] = (each["commit"] for each in _LISTED if each["version"] == version)
    path = folder / f"connect-{version}.zip"
    command = ["git", "archive", "-o", path, f"{commit}:packages/streambus-connect/src"]
    if subprocess.run(command, cwd=ROOT, capture_output=True).returncode:
        pytest.skip(f"this clone does not reach back to commit {commit}: fetch its whole history")
    return path
