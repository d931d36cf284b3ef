"""``sudo streambus security rotate`` gave the files to root: the service could not read them."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from streambus_broker.commands.certificates import rotate
from streambus_broker.security.authority import write_files
from streambus_broker.security.credentials import COMMITTED_FILE
from tests.broker.secured import Certificates
from tests.security.test_interrupted_renewal import KILLED

SERVICE = (990, 991)
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of a broker that has the authority's key."""
    certificates = Certificates(tmp_path)
    made = Path(certificates.broker(1)).rename(tmp_path / "security")
    write_files(made, certificates.authority.files())
    return made


def owners(folder: Path) -> dict[str, tuple[int, int]]:
    """User and group of each file."""
    return {each.name: (each.stat().st_uid, each.stat().st_gid) for each in folder.iterdir()}


@as_root
def test_files_keep_their_owners(folder: Path) -> None:
    for each in folder.iterdir():
        if each.name != "ca.key":  # an operator may keep that one from the service
            os.chown(each, *SERVICE)
    before = owners(folder)
    rotate(folder.parent)
    assert owners(folder) == before


@as_root
def test_the_service_can_finish_a_killed_command(folder: Path, tmp_path: Path) -> None:
    for each in folder.iterdir():
        os.chown(each, *SERVICE)
    new = Certificates(tmp_path / "new").broker(1)
    command = [sys.executable, "-c", KILLED, str(folder), new, "broker.key"]
    assert subprocess.run(command, timeout=60, check=False).returncode == 9
    assert owners(folder)[COMMITTED_FILE] == owners(folder)["broker.key.new"] == SERVICE


def test_files_keep_their_modes_but_no_new_key_is_open_to_all(folder: Path) -> None:
    for name, mode in {"ca.crt": 0o644, "broker.key": 0o640, "ca.key": 0o644}.items():
        (folder / name).chmod(mode)
    rotate(folder.parent)
    modes = {each.name: stat.S_IMODE(each.stat().st_mode) for each in folder.iterdir()}
    assert modes == {
        "ca.crt": 0o644,
        "broker.key": 0o640,
        "ca.key": 0o600,
        "broker.crt": 0o600,
        "ca-bridge.crt": 0o600,
    }
