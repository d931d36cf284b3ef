"""The stored position of the ``tail`` source. Pure."""

from __future__ import annotations

import os
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated
from urllib.parse import quote, unquote_to_bytes

import msgspec

from streambus_connect.errors import ConfigError, FatalError

if TYPE_CHECKING:
    from streambus_connect._plugin import Json

_VERSION = 1
_NUMBERS_BYTES_MAX = 140
_Offset = Annotated[int, msgspec.Meta(ge=0)]


class Cursor(msgspec.Struct, array_like=True):
    """The progress in one file.

    Attributes:
        name: The path that matched a pattern. Rotation does not change it.
        path: Where the file was last seen, without symlinks.
        inode: The inode number. Device numbers are not stored, because a reboot can change them.
        generation: Distinguishes files that reuse an inode; 0 if the file system has none.
        offset: The next byte to read.
        fingerprint: The hash of the first and the last bytes before ``offset``.
        is_skipping: Whether ``offset`` is inside an oversized line.
        modified_ns: The file's last known modification time.
        missing_since_s: When the file disappeared, in seconds since 1970.
        unread_bytes: How much was last seen after ``offset``; 0 for only an incomplete line.
            For a compressed file, it is positive until the end is read.
        is_suspect: Whether the file is gone, and may have had lines that the source never saw.
            Release 0.8.0 ignores this element, and treats the file as merely missing.
    """

    name: str
    path: str
    inode: int
    generation: int = 0
    offset: _Offset = 0
    fingerprint: str = ""
    is_skipping: bool = False
    modified_ns: int = 0
    missing_since_s: int | None = None
    unread_bytes: int = 0
    is_suspect: bool = False

    @property
    def identity(self) -> tuple[str, int, int]:
        """What stays the same while the file is read and renamed."""
        return self.name, self.inode, self.generation

    def moved(self, path: str, status: os.stat_result) -> Cursor:
        """A cursor at the same offset of another file, whose end is not known yet."""
        return msgspec.structs.replace(
            self,
            path=path,
            inode=status.st_ino,
            generation=0,
            modified_ns=status.st_mtime_ns,
            unread_bytes=min(status.st_size, 1),
        )

    def stored_bytes(self) -> int:
        """An upper bound for this cursor's share of a checkpoint."""
        return len(_quote(self.name)) + len(_quote(self.path)) + _NUMBERS_BYTES_MAX


class FileStreamOffset(msgspec.Struct):
    """The offset of Kafka Connect's FileStreamSource."""

    filename: str
    position: _Offset


class TailPosition(msgspec.Struct, forbid_unknown_fields=True):
    """A checkpoint or an ``initial_position``. Files with the same name are in rotation order."""

    version: int = _VERSION
    host: str = ""
    files: list[Cursor] = []
    filestream: FileStreamOffset | None = None


@lru_cache(4096)
def _quote(path: str) -> str:
    return quote(os.fsencode(path))  # JSON cannot hold a name that is not UTF-8


def encode_position(host: str, cursors: list[Cursor]) -> Json:
    """Convert cursors to JSON. A path that equals the name is left empty."""
    files = [
        [_quote(name), "" if path == name else _quote(path), *numbers] + [True] * is_suspect
        for name, path, *numbers, is_suspect in map(msgspec.structs.astuple, cursors)
    ]
    return {"version": _VERSION, "host": host, "files": files}


def decode_position(position: Json | None) -> TailPosition:
    """Validate a position; raise `FatalError` if it is not one of this release."""
    if isinstance(position, dict) and position.get("version", _VERSION) != _VERSION:
        raise FatalError("a newer release wrote the position", remedy="upgrade streambus-connect")
    try:
        decoded = msgspec.convert(position or {}, TailPosition)
    except msgspec.ValidationError as error:
        remedy = "correct initial_position, or rename the connector"
        raise ConfigError("the position", f"is invalid for tail: {error}", remedy=remedy) from error
    for each in decoded.files:
        each.name = os.fsdecode(unquote_to_bytes(each.name))
        each.path = os.fsdecode(unquote_to_bytes(each.path)) or each.name
    return decoded
