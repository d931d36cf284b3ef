"""Stores the sample data, surface and siblings' names of the working tree, for `tools.release`."""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.releases import archive, new_names, positions, samples, siblings, surface


def anonymous(member):
    """Leave out logs, bytecode, and the owner's name."""
    if member.name.count("/") == 1 and member.name.endswith(".log"):
        return None
    if member.name.endswith("__pycache__"):
        return None
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def pack(written, target):
    shutil.copy(written / archive.EXPECTED, target)
    with tarfile.open(target / archive.SAMPLES, "w:xz") as packed:
        for name in archive.expected_of(target.name):
            packed.add(written / name, name, filter=anonymous)


def record_positions(python, target):
    with tempfile.TemporaryDirectory() as scratch:
        positions.write(python, written := Path(scratch, "positions"))
        # The large dictionary of this preset spans the server's three equal catalogs.
        with tarfile.open(target / archive.POSITIONS, "w:xz", preset=7) as packed:
            packed.add(written, written.name, filter=anonymous)


def promised_surface(python, code):
    """The surface to store. Exits if it breaks a release, or if a new name lacks a choice."""
    chosen = new_names.choices(new_names.FILE.read_text())
    today, snapshots = surface.observe(python, code), surface.snapshots()
    if broken := surface.breaks(snapshots[archive.LATEST], today):
        sys.exit("\n".join([f"programs of {archive.LATEST} would break:", *broken]))
    promised, undecided = new_names.promised(today, snapshots.values(), chosen)
    if undecided:
        sys.exit("\n".join([f"mark these as public or internal in {new_names.FILE}:", *undecided]))
    return promised


def record(target):
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        extras = "[backup,kubernetes,oauth,schemas,tracing]"
        libraries = (
            "confluent-kafka",
            "deltalake",
            "django-tasks",
            "pyarrow",
            "psycopg[binary]",
            "cronsim",
            "urllib3",
        )
        python = archive.installed_from(archive.ROOT, folder, *libraries, extras=extras)
        code = surface.load(archive.ROOT)
        public = promised_surface(python, code)
        surface.write(public, target)
        shared = siblings.observe(python, archive.ROOT, code, public)
        surface.write(shared, target, siblings.FILE_NAME)
        subprocess.run([python, "-P", samples.__file__, folder / "written"], check=True)
        pack(folder / "written", target)
        record_positions(python, target)
