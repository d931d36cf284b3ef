"""The open files of this process, on Linux."""

from contextlib import suppress
from pathlib import Path


def descriptors_in(folder):
    """The links in /proc to the open files under a folder, including deleted files."""
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # other threads close descriptors at any time
            if link.readlink().is_relative_to(folder):
                found.append(link)
    return found
