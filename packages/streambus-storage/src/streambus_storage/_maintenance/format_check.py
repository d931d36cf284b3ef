"""Identifies the format version of every file of a tree before a repair changes anything.

A later format may move or redefine the checksum of its header or footer, so a wrong checksum does
not prove corruption. A file with our magic and an unknown version counts as corrupt only if the
checksum matches once a known version is substituted: then the version field itself is corrupt.
"""

from __future__ import annotations

import contextlib
import struct
from typing import TYPE_CHECKING, NamedTuple

from xxhash import xxh3_64_intdigest

from streambus_storage._env.filenames import manifest_path, segment_path, table_path
from streambus_storage._manifest.format import (
    MANIFEST_HEADER_BYTES,
    MANIFEST_MAGIC,
    MANIFEST_VERSION,
)
from streambus_storage._sstable.format import FOOTER_BYTES, TABLE_MAGIC, TABLE_VERSION
from streambus_storage._wal.format import WAL_HEADER_BYTES, WAL_MAGIC, WAL_VERSION
from streambus_storage.errors import FormatVersionError

if TYPE_CHECKING:
    from streambus_storage._env.filenames import Listing
    from streambus_storage._env.filesystem import FileSystem

_VERSION = struct.Struct("<I")
_CHECKSUM_BYTES = 8


class _Format(NamedTuple):
    """The layout of the fixed-size header or footer of one file type.

    A header is magic, version, other fields, checksum. A footer has them in reverse order.
    """

    magic: bytes
    newest: int
    size: int
    is_footer: bool = False


_MANIFEST = _Format(MANIFEST_MAGIC, MANIFEST_VERSION, MANIFEST_HEADER_BYTES)
_SEGMENT = _Format(WAL_MAGIC, WAL_VERSION, WAL_HEADER_BYTES)
_TABLE = _Format(TABLE_MAGIC, TABLE_VERSION, FOOTER_BYTES, is_footer=True)


def check_formats(file_system: FileSystem, directory: str, listing: Listing) -> None:
    """Check all listed files, also those that the manifest does not name.

    Raises:
        FormatVersionError: A file has an unknown format version.
    """
    files = [
        *((manifest_path(directory, number), _MANIFEST) for number in listing.manifests),
        *((segment_path(directory, number), _SEGMENT) for number in listing.segments),
        *((table_path(directory, number), _TABLE) for number in listing.tables),
    ]
    for path, kind in files:
        # The repair meets the same I/O error again, and decides whether it means damage.
        with contextlib.suppress(OSError), contextlib.closing(file_system.open_read(path)) as file:
            begin = max(0, file.size() - kind.size) if kind.is_footer else 0
            version = _unknown_version(file.read(begin, kind.size), kind)
            if version is not None:
                raise FormatVersionError(path, version, kind.newest)


def _unknown_version(data: bytes, kind: _Format) -> int | None:
    """Return the version in a header or footer; None if it is known, or the bytes are corrupt."""
    if kind.is_footer:
        checksum, fields = data[:_CHECKSUM_BYTES], bytearray(data[_CHECKSUM_BYTES:])
        has_magic, at = data.endswith(kind.magic), len(fields) - len(kind.magic) - _VERSION.size
    else:
        checksum, fields = data[-_CHECKSUM_BYTES:], bytearray(data[:-_CHECKSUM_BYTES])
        has_magic, at = data.startswith(kind.magic), len(kind.magic)
    if len(data) < kind.size or not has_magic:
        return None
    version: int = _VERSION.unpack_from(fields, at)[0]
    for known in range(1, kind.newest + 1):
        _VERSION.pack_into(fields, at, known)
        if version == known or xxh3_64_intdigest(fields) == int.from_bytes(checksum, "little"):
            return None
    return version
