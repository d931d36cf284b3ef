"""Starts StreamBus from a single file: this is the ``__main__`` of ``streambus.pyz``.

Python cannot load compiled modules from an archive. So the first start unpacks everything into a
cache, once for each build. Later starts reuse the cache, and are as fast as an installation.
"""

from __future__ import annotations

import os
import sys

BUILT_FOR = "(built for)"
DIGEST = "(digest)"
"""Both are filled in by `single_file`."""
VARIABLE = "STREAMBUS_CACHE"


def this_machine() -> str:
    """The platform properties that compiled modules depend on."""
    return f"{sys.implementation.cache_tag} {sys.platform} {os.uname().machine}"


def cache_folder() -> str:
    """The cache directory into which builds are unpacked."""
    chosen = os.environ.get(VARIABLE)
    if chosen:
        return chosen
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    above = home if os.path.isdir(home) else os.path.dirname(home)
    if os.access(above, os.W_OK):
        return os.path.join(home, "streambus")
    return f"/tmp/streambus-{os.getuid()}"


def check(folder: str) -> None:
    """Exit if other users could replace the code in the cache."""
    found = os.stat(folder)
    if found.st_uid != os.getuid() or found.st_mode & 0o022:
        remedy = f"set {VARIABLE} to a directory that only you can write to"
        sys.exit(f"streambus: others may write to {folder}; {remedy}")


def unpack(archive: str, site: str) -> None:
    """Unpack the modules atomically, even if another process does so concurrently.

    Raises:
        OSError: The disk is full, or the directory is not writable.
    """
    import io
    import shutil
    import tempfile
    import zipfile

    folder = os.path.dirname(site)
    os.makedirs(folder, mode=0o700, exist_ok=True)
    check(folder)
    begun = tempfile.mkdtemp(prefix=".new-", dir=folder)
    try:
        with zipfile.ZipFile(archive) as outer:
            modules = io.BytesIO(outer.read("site.zip"))
        with zipfile.ZipFile(modules) as inner:
            inner.extractall(begun)
        os.rename(begun, site)
    except OSError:
        shutil.rmtree(begun, ignore_errors=True)
        if not os.path.isdir(site):  # else another process was faster
            raise


def main() -> None:
    """Run the command line."""
    if this_machine() != BUILT_FOR:
        here = f"this is {this_machine()}"
        sys.exit(f"streambus: this file was built for {BUILT_FOR}, {here}; build one here")
    site = os.path.join(cache_folder(), DIGEST)
    if not os.path.isdir(site):
        unpack(sys.path[0], site)
    check(site)
    sys.path[0] = os.environ["PYTHONPATH"] = site  # the demo starts Python subprocesses
    from streambus_client._cli import main as run

    run()


if __name__ == "__main__":
    main()
