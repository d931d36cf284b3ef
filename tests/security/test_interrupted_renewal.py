"""A broker that was killed between its new certificate and its new key never started again."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from streambus_broker.security.credentials import CredentialsError
from streambus_broker.security.loader import load_credentials
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates

KILLED = """
import os, sys
from pathlib import Path
from streambus_broker.security.authority import write_files

folder, new = map(Path, sys.argv[1:3])
files = {name: (new / name).read_bytes() for name in ("ca.crt", "broker.crt", "broker.key")}
last = str(folder / f"{sys.argv[3]}.new")
sys.addaudithook(lambda event, facts: event == "os.rename" and facts[0] == last and os._exit(9))
write_files(folder, files)
"""


@pytest.mark.parametrize("last", ["broker.crt", "broker.key"])
def test_the_next_start_finishes_the_renewal(tmp_path: Path, last: str) -> None:
    """Old files that still fit would hide a rotation: ``ca.crt`` shows it as done."""
    certificates = Certificates(tmp_path)
    folder = Path(certificates.broker(1)).rename(tmp_path / "security")
    new = Path(certificates.broker(1))
    command = [sys.executable, "-c", KILLED, str(folder), str(new), last]
    killed = subprocess.run(command, timeout=60, check=False)
    assert killed.returncode == 9
    assert load_credentials(config_for(tmp_path)) is not None
    assert (folder / "broker.key").read_bytes() == (new / "broker.key").read_bytes()


def test_a_half_written_key_replaces_nothing(tmp_path: Path) -> None:
    folder = Path(Certificates(tmp_path).broker(1)).rename(tmp_path / "security")
    key = (folder / "broker.key").read_bytes()
    (folder / "broker.key.new").write_bytes(key[:50])
    (folder / "ca.crt").unlink()
    with pytest.raises(CredentialsError):
        load_credentials(config_for(tmp_path))
    assert (folder / "broker.key").read_bytes() == key
