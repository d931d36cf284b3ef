"""The manifest on disk: appended edits, and the atomic switch to a new one.

Order of a switch: write and sync the new manifest, sync the directory (its name), write and
sync CURRENT.tmp, rename it to CURRENT, sync the directory again. The old manifest remains current
until the rename is durable.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from streambus_storage._env.filenames import CURRENT, TEMPORARY_SUFFIX, manifest_path
from streambus_storage._env.os_errors import translate
from streambus_storage._manifest.format import (
    MANIFEST_VERSION,
    ManifestEdit,
    ManifestState,
    apply_edits,
    decode_current,
    decode_manifest,
    encode_current,
    encode_edit,
    encode_manifest_header,
)
from streambus_storage.errors import CorruptionError

if TYPE_CHECKING:
    from streambus_storage._env.filesystem import AppendFile, FileSystem

ROLL_BYTES = 4 << 20
"""A manifest is rewritten once it exceeds both this size and twice its initial size."""

FILE_BYTES_MAX = 1 << 31
"""The maximum size of a manifest."""


class Manifest:
    """A manifest that is appended to. Guarded by the tree's manifest lock.

    Attributes:
        number: The manifest's number.
        state: The state that results from its edits.
    """

    def __init__(
        self,
        file_system: FileSystem,
        directory: str,
        number: int,
        state: ManifestState,
        *,
        values_in_log: bool = False,
    ) -> None:
        """Write a new manifest for ``state`` and make it current.

        ``values_in_log``: Whether edits may add tables with values in the log (`MANIFEST_VERSION`).

        Raises:
            OSError: Writing failed; either the previous manifest or this one is valid.
        """
        self.number = number
        self.state = state
        self._file_system = file_system
        self._directory = directory
        self._values_in_log = values_in_log
        self._file = self._write(number)
        self._initial_bytes = self._file.size

    def _write(self, number: int) -> AppendFile:
        """Write a manifest with the current state and switch CURRENT to it."""
        fs, directory = self._file_system, self._directory
        file = fs.create(manifest_path(directory, number))
        try:
            in_log = self.state.version.value_log_segments()
            version = MANIFEST_VERSION if self._values_in_log or in_log else 1
            head = encode_manifest_header(number, version)
            file.append_parts([head, encode_edit(self.state.to_snapshot_edit(), number)])
            file.sync()
            fs.sync_directory(directory)
            temporary = os.path.join(directory, CURRENT + TEMPORARY_SUFFIX)
            if fs.exists(temporary):
                fs.unlink(temporary)
            current = fs.create(temporary)
            try:
                current.append(encode_current(number))
                current.sync()
            finally:
                current.close()
            fs.rename(temporary, os.path.join(directory, CURRENT))
            fs.sync_directory(directory)
        except BaseException:
            file.close()
            raise
        return file

    def append(self, edit: ManifestEdit) -> None:
        """Append an edit without syncing, and apply it to `state`.

        Raises:
            OSError: The append failed; nothing has changed.
            VersionError: The edit is inconsistent with the state; nothing was written.
        """
        edit.next_table = max(edit.next_table, self.state.next_table)
        edit.next_segment = max(edit.next_segment, self.state.next_segment)
        next_state = ManifestState(
            self.state.version,
            dict(self.state.segments),
            self.state.next_table,
            self.state.next_segment,
        )
        next_state.apply(edit)
        self._file.append(encode_edit(edit, self.number))
        self.state = next_state

    def sync(self) -> None:
        """Make the appended edits durable.

        Raises:
            OSError: The sync failed and must not be retried; the state on disk is unknown.
        """
        self._file.sync()

    def should_roll(self) -> bool:
        """Report whether the manifest has grown enough to be replaced."""
        return self._file.size > max(ROLL_BYTES, 2 * self._initial_bytes)

    def roll(self) -> int:
        """Replace the manifest by a new one with the same state; return the old one's number.

        Raises:
            OSError: The switch failed; either manifest may be current.
        """
        old, old_number = self._file, self.number
        file = self._write(old_number + 1)
        old.close()
        self._file, self.number, self._initial_bytes = file, old_number + 1, file.size
        return old_number

    def close(self) -> None:
        """Close the file. Does not sync."""
        self._file.close()


def read_file(file_system: FileSystem, path: str, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Read a file.

    Raises:
        CorruptionError: The file is longer than ``bytes_max``.
        StorageIOError: The file is missing, or cannot be read.
    """
    with translate(path, "open"):
        file = file_system.open_read(path)
    try:
        with translate(path, "read"):
            size = file.size()
            if size > bytes_max:
                raise CorruptionError(path, bytes_max, f"the file is too long: {size} bytes")
            return file.read(0, size)
    finally:
        file.close()


class ManifestReader:
    """Tails the current manifest of a directory, applying each edit once.

    Attributes:
        place: The manifest's file number, and the offset up to which it has been read.
    """

    def __init__(self, file_system: FileSystem, directory: str) -> None:
        self._file_system = file_system
        self._directory = directory
        self._state = ManifestState()
        self._applied = b""
        self.place = 0, 0

    def read(self) -> ManifestState:
        """Apply new manifest edits and return the state, which the next call may mutate.

        Raises:
            CorruptionError: CURRENT or the manifest are corrupt, or the manifest is missing.
            FormatVersionError: The manifest has a newer format version.
            StorageIOError: A file cannot be read.
        """
        fs = self._file_system
        current = os.path.join(self._directory, CURRENT)
        number = decode_current(read_file(fs, current, 4096), current)
        path = manifest_path(self._directory, number)
        (known, offset), self.place = self.place, (0, 0)  # reread from the start after a failure
        if not fs.exists(path):
            raise CorruptionError(path, 0, "the manifest that CURRENT names is missing")
        data = read_file(fs, path)
        if number == known and data.startswith(self._applied):  # another tree may reuse the number
            offset = apply_edits(self._state, data, offset, number, path)
        else:
            self._state, offset = decode_manifest(data, number, path)
        self._applied = data[:offset]
        self.place = number, offset
        return self._state


def load_manifest(file_system: FileSystem, directory: str) -> tuple[ManifestState, int]:
    """Read the valid manifest of a directory that has a CURRENT; return (state, number).

    Raises:
        CorruptionError: CURRENT or the manifest are corrupt, or the manifest is missing.
        FormatVersionError: The manifest has a newer format version.
        StorageIOError: A file cannot be read.
    """
    reader = ManifestReader(file_system, directory)
    return reader.read(), reader.place[0]
