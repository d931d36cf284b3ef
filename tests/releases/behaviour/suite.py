"""Prepares a release's tests in a folder, and runs them with the installed packages."""

import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.releases.archive import FOLDER, ROOT
from tests.releases.behaviour.selection import Module, Surface
from tests.releases.surface import FILE_NAME

HERE = Path(__file__).parent
_PLUGIN = "release_plan"
# These folders test the release's own files and tools, apart from the tests of its guides.
_NOT_BEHAVIOUR = {"chaos", "deploy", "models", "mutants", "releases", "repository", "support"}
_GUIDES = {"test_command_guide.py", "test_guides.py"}


def surface_of(version):
    return Surface(json.loads((FOLDER / version / FILE_NAME).read_text())["python"])


def expected_failures(version):
    """Test ID → why that test of the release fails today."""
    entries = tomllib.loads((HERE / "expected_failures.toml").read_text(encoding="utf-8"))
    return {
        test: entry["asserted"]
        for entry in entries.get("failure", ())
        if version in entry["releases"]
        for test in entry["tests"]
    }


def unpack(commit, folder):
    """Write a commit's files, except its packages' code. Return False if the clone lacks it."""
    command = ["git", "archive", commit, "--", ".", ":(exclude,glob)packages/*/src/**"]
    packed = subprocess.run(command, cwd=ROOT, capture_output=True)
    if packed.returncode == 0:
        subprocess.run(["tar", "-x", "-C", folder], input=packed.stdout, check=True)
    return packed.returncode == 0


def correct(folder, version):
    """Fix the known faults in the setup of a release's unpacked tests."""
    entries = tomllib.loads((HERE / "corrections.toml").read_text(encoding="utf-8"))
    for entry in entries["correction"]:
        if version in entry["releases"]:
            file = folder / entry["file"]
            source = file.read_text(encoding="utf-8")
            assert source.count(entry["wrong"]) == 1, entry
            file.write_text(source.replace(entry["wrong"], entry["right"]), encoding="utf-8")


def prepare(folder, surface, is_slice=False, today=ROOT):
    """Adapt the unpacked tests, and return the IDs of the public ones.

    The slice has the READMEs' examples, and the tests that were edited or removed since the
    release. Today's suite runs the unchanged ones anyway.
    """
    tests = []
    for file in sorted((folder / "tests").rglob("*.py")):
        path, source = file.relative_to(folder), file.read_text(encoding="utf-8")
        current = (today / path).read_text(encoding="utf-8") if (today / path).exists() else ""
        only_edited = is_slice and path.name != "test_readme.py"
        if only_edited and current == source:
            continue
        module = Module(source)
        file.write_text(module.tolerant_source(surface), encoding="utf-8")
        if path.match("test_*.py") and (
            path.parts[1] not in _NOT_BEHAVIOUR or path.name in _GUIDES
        ):
            names = module.public_tests(surface)
            if only_edited:
                names &= module.tests_edited_in(Module(current))
            tests += (f"{path.as_posix()}::{each}" for each in sorted(names))
    return tests


def run(folder, tests, expected, arguments, run_expected=True, python=sys.executable):
    """Return pytest's exit status. An expected failure that passes is an error."""
    plan = {"tests": list(tests), "expected": expected, "run_expected": run_expected}
    (folder / f"{_PLUGIN}.json").write_text(json.dumps(plan))
    shutil.copy(HERE / "plugin.py", folder / f"{_PLUGIN}.py")
    return subprocess.call([python, "-m", "pytest", "-p", _PLUGIN, *arguments], cwd=folder)
