"""Starts StreamBus from a single file: this is the ``__main__`` of ``streambus.pyz``.

Python cannot load compiled modules from an archive. So the first start unpacks everything into a
cache, once for each build. Later starts reuse the cache, unless files are missing from it.
"""

from __future__ import annotations

import os
import sys

BUILT_FOR = "(built for)"
DIGEST = "(digest)"
"""Both are filled in by `single_file`."""
VARIABLE = "STREAMBUS_CACHE"
INVENTORY = ".inventory"
"""A file in the cache that lists each folder with its modification time."""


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


def is_complete(site: str) -> bool:
    """Whether no file was deleted since `unpack`, for example by a cleaner of old files.

    A deletion changes the folder's modification time, and there are far fewer folders than files.
    """
    try:
        with open(f"{site}/{INVENTORY}", encoding="utf-8") as file:
            *lines, end = file.read().split("\n")
        pairs = (line.split(" ", 1) for line in lines)
        return end == "end" and all(
            os.stat(f"{site}/{name}").st_mtime_ns == int(time_ns) for time_ns, name in pairs
        )
    except (OSError, ValueError):
        return False


def unpack(archive: str, site: str) -> None:
    """Write the missing files. The others stay in place, because running programs use them.

    Raises:
        OSError: The disk is full, or the directory is not writable.
    """
    import contextlib
    import fcntl
    import io
    import zipfile

    for folder in (os.path.dirname(site), site):
        os.makedirs(folder, mode=0o700, exist_ok=True)
        check(folder)
    with zipfile.ZipFile(archive) as outer:
        modules = zipfile.ZipFile(io.BytesIO(outer.read("site.zip")))

    def is_missing(entry: zipfile.ZipInfo) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return os.path.getsize(f"{site}/{entry.filename}") != entry.file_size
        return True

    if not os.access(site, os.W_OK) and not any(map(is_missing, modules.infolist())):
        return  # a read-only copy, as in an image
    with open(f"{site}/{INVENTORY}", "a", encoding="utf-8") as inventory:
        fcntl.flock(inventory, fcntl.LOCK_EX)
        inventory.truncate(0)
        modules.extractall(site, filter(is_missing, modules.infolist()))
        for name in {os.path.dirname(each) for each in modules.namelist()}:
            inventory.write(f"{os.stat(f'{site}/{name}').st_mtime_ns} {name}\n")
        inventory.write("end")


def main() -> None:
    """Run the command line."""
    if this_machine() != BUILT_FOR:
        problem = f"this file was built for {BUILT_FOR}, this is {this_machine()}"
        sys.exit(f"streambus: {problem}; run it with that Python, or build one here")
    site = os.path.join(cache_folder(), DIGEST)
    if not is_complete(site):
        try:
            unpack(sys.path[0], site)
        except OSError as error:
            sys.exit(f"streambus: cannot unpack into {site}: {error}; see {VARIABLE}")
    check(site)
    sys.path[0] = os.environ["PYTHONPATH"] = site  # the demo starts Python subprocesses
    from streambus_client._cli import main as run

    run()


if __name__ == "__main__":
    main()
