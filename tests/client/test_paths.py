"""A path that cannot be examined is an error, and not a missing file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from streambus_client.runtime.paths import exists, is_dir, is_file

PACKAGES = Path(__file__).parents[2] / "packages"


def test_answers_equal_those_of_pathlib(tmp_path):
    (tmp_path / "file").touch()
    for name in ("", "file", "missing", "file/below", "missing/below", "no\0name"):
        path = tmp_path / name
        assert exists(path) == path.exists()
        assert is_dir(path) == path.is_dir()
        assert is_file(path) == path.is_file()


WITHOUT_PERMISSION = """
import os, sys
from pathlib import Path
from streambus_broker.security.local_check import check_data
from streambus_client import Security
from streambus_connect._lake.store import Folder
from streambus_connect.errors import OutageError

if os.geteuid() == 0:
    os.seteuid(65534)
for call in (Security.chosen, Security.from_profile, lambda: list(check_data(Path(sys.argv[1])))):
    try:
        print(call())
    except PermissionError:
        print("denied")
try:
    Folder(Path(sys.argv[1], "lake")).check()
except OutageError:
    print("outage")
"""


@pytest.mark.skipif(sys.platform == "win32", reason="chmod cannot close a folder there")
def test_a_closed_folder_is_never_silently_taken_for_a_missing_one(tmp_path):
    closed = tmp_path / "closed"
    closed.mkdir(mode=0)
    variables = {name: x for name, x in os.environ.items() if not name.startswith("STREAMBUS_")}
    variables["XDG_CONFIG_HOME"] = str(closed)
    command = [sys.executable, "-c", WITHOUT_PERMISSION, closed]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=100)
    closed.rmdir()
    assert done.stdout.split() == ["None", "denied", "denied", "outage"]
    [warning] = done.stderr.splitlines()
    assert "TLS is off" in warning
    assert str(closed) in warning


def test_no_source_uses_the_method_of_pathlib_that_hides_errors():
    """Only ``exists`` is searched, because directory entries also have the other two methods."""
    sources = {each: each.read_text(encoding="utf-8") for each in PACKAGES.glob("*/src/**/*.py")}
    users = [
        path.name
        for path, source in sources.items()
        if ".exists()" in source and not {"demo", "testing", "_testing"} & set(path.parts)
    ]
    assert users == ["_checkout.py"]  # the build runs it without the package
