"""Record a release, so that the tests guard it: ``python -m tests.releases.add COMMIT``.

This installs the commit, and stores its sample data and its public surface in a folder beside this
file. Commit that folder, and never change it afterwards.
"""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.releases import archive, samples, surface


def anonymous(member):
    """Leave out logs, and the owner's name."""
    if member.name.count("/") == 1 and member.name.endswith(".log"):
        return None
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def pack(written, target):
    shutil.copy(written / archive.EXPECTED, target)
    with tarfile.open(target / archive.SAMPLES, "w:xz") as packed:
        for name in archive.expected_of(target.name):
            packed.add(written / name, name, filter=anonymous)


def add(commit):
    target = archive.FOLDER / commit
    if (target / archive.SAMPLES).exists():
        sys.exit(f"release {commit} is recorded already, in {target}")
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        extras = "[backup,kubernetes,oauth,schemas,tracing]"
        python = archive.installed(commit, folder, "confluent-kafka", extras=extras)
        subprocess.run([python, "-P", samples.__file__, folder / "written"], check=True)
        target.mkdir(exist_ok=True)
        surface.record(python, folder / "source", target)
        pack(folder / "written", target)
    print(f"recorded release {commit} in {target}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    os.environ.pop("PYTHONPATH", None)  # it would replace the release's code in child processes
    add(sys.argv[1])
