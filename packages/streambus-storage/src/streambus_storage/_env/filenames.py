"""The names of the files in a tree's directory."""

from __future__ import annotations

import os
import re

from streambus_storage._tuples import NamedTuple

LOCK = "LOCK"
CURRENT = "CURRENT"
TEMPORARY_SUFFIX = ".tmp"
RESERVE = "RESERVE"
DAMAGED_SUFFIX = ".damaged"
"""The suffix that a repair adds to the names of corrupt files."""

_SYSTEM_NAMES = frozenset(
    (
        *("lost+found", ".snapshot", ".snapshots", ".zfs"),  # the root of a volume
        *(".DS_Store", ".localized", ".fseventsd", ".Spotlight-V100", ".TemporaryItems"),  # macOS
        *(".Trashes", ".DocumentRevisions-V100", ".metadata_never_index"),
        *("Thumbs.db", "desktop.ini", "$RECYCLE.BIN", "System Volume Information"),  # Windows
        ".directory",  # KDE
    )
)
_SYSTEM_PREFIXES = (
    "._",
    ".Trash-",
    ".nfs",
)  # macOS's attributes, Linux's trash, NFS

_SEGMENT = re.compile(r"(\d{6,})\.wal")
_TABLE = re.compile(r"(\d{6,})\.sst")
_MANIFEST = re.compile(r"MANIFEST-(\d{6,})")


def segment_path(directory: str, number: int) -> str:
    """Return the path of a segment of the write-ahead log."""
    return os.path.join(directory, f"{number:06d}.wal")


def table_path(directory: str, number: int) -> str:
    """Return the path of a table."""
    return os.path.join(directory, f"{number:06d}.sst")


def manifest_path(directory: str, number: int) -> str:
    """Return the path of a manifest."""
    return os.path.join(directory, f"MANIFEST-{number:06d}")


class Listing(NamedTuple):
    """The files of a directory by kind; numbers ascending.

    Attributes:
        segments: Numbers of log segments.
        tables: Numbers of tables.
        manifests: Numbers of manifests.
        temporary: Names of files that were being written.
        has_current: Whether the CURRENT file, which names the active manifest, exists.
        has_reserve: Whether the RESERVE file, which reserves disk space, exists.
        foreign: Names of files that belong neither to a tree nor to the operating system.
    """

    segments: list[int]
    tables: list[int]
    manifests: list[int]
    temporary: list[str]
    has_current: bool
    has_reserve: bool
    foreign: list[str]


def is_system_file(name: str) -> bool:
    """Whether a file system or a file manager creates this entry on its own, in any directory."""
    return name in _SYSTEM_NAMES or name.startswith(_SYSTEM_PREFIXES)


def classify_files(names: list[str]) -> Listing:
    """Group a directory's file names by file type."""
    listing = Listing([], [], [], [], CURRENT in names, RESERVE in names, [])
    for name in names:
        if table := _TABLE.fullmatch(name):
            listing.tables.append(int(table[1]))
        elif segment := _SEGMENT.fullmatch(name):
            listing.segments.append(int(segment[1]))
        elif manifest := _MANIFEST.fullmatch(name):
            listing.manifests.append(int(manifest[1]))
        elif is_system_file(name):
            continue
        elif name.endswith(TEMPORARY_SUFFIX):
            listing.temporary.append(name)
        elif name not in (LOCK, CURRENT, RESERVE):
            listing.foreign.append(name)
    for numbers in (listing.segments, listing.tables, listing.manifests):
        numbers.sort()
    listing.temporary.sort()
    listing.foreign.sort()
    return listing
