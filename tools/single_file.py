"""Build ``streambus.pyz``, StreamBus in one file: ``hatch run single-file [FILE]``.

The file contains broker, client and their dependencies, including compiled modules, but not Python.
It needs the operating system, CPU architecture and Python minor version of the build machine.
"""

from __future__ import annotations

import argparse
import hashlib
import io
import os
import stat
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING

from tools import single_file_start as start

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = Path(__file__).resolve().parents[1]
MEMBERS = ("protocol", "storage", "raft", "client", "broker", "connect", "migrate")
EXTRAS = (
    "streambus-broker[backup,kubernetes,oauth,schemas,tracing]",
    "streambus-connect[http,postgres,schedule,sql]",
)
"""Nothing can be installed into the file later. Arrow and Delta are left out for their size."""
EPOCH = (1980, 1, 1, 0, 0, 0)
"""A fixed timestamp for all entries, which makes the build reproducible."""


def install(folder: Path, packages: Sequence[Path]) -> None:
    """Install packages and their dependencies into a folder, compiled to bytecode."""
    uv = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]
    subprocess.run([*uv, "--target", folder, *packages, *EXTRAS], check=True)
    # Use unchecked bytecode: the cache never changes, and the archive does not preserve file times.
    compiling = [sys.executable, "-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash"]
    bare = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    subprocess.run([*compiling, "-f", folder], check=False, env=bare)  # templates are not modules


def pack(folder: Path) -> bytes:
    """Put a folder into an archive."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for path in sorted(folder.rglob("*")):
            if path.is_file():
                entry = zipfile.ZipInfo(str(path.relative_to(folder)), EPOCH)
                archive.writestr(entry, path.read_bytes(), zipfile.ZIP_DEFLATED)
    return packed.getvalue()


def build(target: Path, packages: Sequence[Path]) -> None:
    """Write the file.

    Args:
        target: The output path.
        packages: The distributions: their folders, or wheels of them.
    """
    with tempfile.TemporaryDirectory() as folder:
        install(Path(folder), packages)
        modules = pack(Path(folder))
    source = Path(start.__file__).read_text(encoding="utf-8")
    source = source.replace(start.BUILT_FOR, start.this_machine())
    source = source.replace(start.DIGEST, hashlib.sha256(modules).hexdigest()[:32])
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr(zipfile.ZipInfo("__main__.py", EPOCH), source)
        archive.writestr(zipfile.ZipInfo("site.zip", EPOCH), modules)
    target.write_bytes(b"#!/usr/bin/env python3\n" + packed.getvalue())
    target.chmod(target.stat().st_mode | stat.S_IXUSR | stat.S_IXGRP | stat.S_IXOTH)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="single-file", description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, default=Path("build/streambus.pyz"))
    target = parser.parse_args().file
    target.parent.mkdir(parents=True, exist_ok=True)
    build(target, [ROOT / "packages" / f"streambus-{name}" for name in MEMBERS])
    print(f"{target}: {target.stat().st_size / 1e6:.1f} MB, for {start.this_machine()}")


if __name__ == "__main__":
    main()
