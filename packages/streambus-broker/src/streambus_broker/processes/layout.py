"""The part of a data directory that belongs to the processes after the first.

``processes/1``, ``processes/2``, ... are ordinary data directories. The supervisor runs every one
with data, whatever the settings say. ``processes/layout.json`` holds the requested count, and
whether the replicas were spread for it. Each change is one rename, so it is atomic in a crash.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from pathlib import Path
from typing import NamedTuple

from streambus_broker.config.processes import FOLDER, PROCESSES_MAX
from streambus_broker.errors import StoredStateError
from streambus_client.runtime.system import fsync
from streambus_storage import LSMTree, RealFileSystem, StorageError

START_EMPTY = "START_EMPTY"
"""The file with which an operator lets a process start without its former records."""
_FORMAT_VERSION = 1


class Target(NamedTuple):
    """The requested number of processes, and whether the change to it is complete."""

    processes: int
    is_reached: bool


class Layout:
    """The process folders of a data directory. Every method may raise OSError."""

    def __init__(self, data_dir: str) -> None:
        self._root = Path(data_dir)
        self._folder = self._root / FOLDER
        self._file = self._folder / "layout.json"
        self._removed = self._root / "removed-processes"

    def directories(self) -> dict[int, Path]:
        """The data directory of each existing process, by index."""
        paths = {index: self._folder / str(index) for index in range(1, PROCESSES_MAX)}
        return {0: self._root} | {i: path for i, path in paths.items() if os.path.lexists(path)}

    def used_directories(self) -> list[str]:
        """The data directories in which a process has stored anything."""
        return [str(path) for index, path in self.directories().items() if self.has_data(index)]

    def has_data(self, index: int) -> bool:
        """Whether a process has stored anything. A folder without data may be an unmounted disk."""
        return os.path.exists((self._folder / str(index) if index else self._root) / "meta/CURRENT")

    def is_unjoined(self, index: int) -> bool:
        """Whether a process has created its trees, but has not even stored its identity."""
        return all(_is_empty_tree(self._folder / str(index) / name) for name in ("meta", "data"))

    def take_start_empty(self, index: int) -> bool:
        """Whether a process's folder has `START_EMPTY`; deletes it, so that it counts only once."""
        if is_marked := os.path.exists(marker := self._folder / str(index) / START_EMPTY):
            marker.unlink()
        return is_marked

    def has_lost_first(self) -> bool:
        """Whether other processes have data, and process 0 has none."""
        used = self.used_directories()
        return bool(used) and str(self._root) not in used

    def check_complete(self) -> None:
        """Refuse to start a new cluster beside the data of a former one.

        Raises:
            StoredStateError: Other processes have data, and process 0 has none.
        """
        if self.has_lost_first():
            problem = f"has data in {FOLDER}/, but the metadata of its first process is gone"
            remedy = (
                "restore meta/ and data/, or name its cluster with --join; on a cluster's only"
                " host, run `streambus recover` (--dry-run states the loss), and then"
                " --join the port of process 1"
            )
            raise StoredStateError(str(self._root), problem, remedy)

    def read(self) -> Target:
        """The stored target; without one, the count that keeps every existing process.

        Raises:
            StoredStateError: The file is damaged, or of a later format.
        """
        try:
            stored = json.loads(self._file.read_bytes())
        except FileNotFoundError, NotADirectoryError:
            return Target(max(self.directories()) + 1, is_reached=False)
        except ValueError, RecursionError:
            stored = None
        match stored:
            case {"version": version, "processes": int(count), "is_reached": bool(is_reached)}:
                if version == _FORMAT_VERSION and 1 <= count <= PROCESSES_MAX:
                    return Target(count, is_reached)
        problem = f"has a {FOLDER}/{self._file.name} that is damaged, or of a later release"
        remedy = "start the release that wrote it, or delete the file if it is damaged"
        raise StoredStateError(str(self._root), problem, remedy)

    def write(self, target: Target) -> None:
        """Store the target durably. A directory that is back at one process keeps no trace."""
        staged = self._file.with_suffix(".new")
        _make_folder(self._folder)
        staged.touch(0o640)
        with staged.open("w") as file:
            json.dump({"version": _FORMAT_VERSION, **target._asdict()}, file)
            file.flush()
            fsync(file.fileno())
        _rename(staged, self._file)
        if target == Target(1, is_reached=True):
            self._file.unlink()
            _remove_if_empty(self._folder)

    def discard(self, index: int) -> None:
        """Take away the folder of a process that is not a member of its cluster."""
        _make_folder(self._removed)
        _rename(self._folder / str(index), self._removed / f"{index}-{time.time_ns()}")
        self.purge()

    def purge(self) -> None:
        """Delete the trees of discarded processes. Their audit logs and other files stay."""
        for folder in self._removed.glob("*-*/"):
            for tree in ("meta", "data", "index"):
                shutil.rmtree(folder / tree, ignore_errors=True)
            (folder / "RESERVE").unlink(missing_ok=True)
            _remove_if_empty(folder)
        _remove_if_empty(self._removed)


def _is_empty_tree(path: Path) -> bool:
    try:
        with LSMTree.open(str(path), read_only=True) as tree:
            return tree.first() is None and not any(path.glob("*.damaged"))
    except StorageError, OSError:
        return False


def _make_folder(folder: Path) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)
    RealFileSystem().sync_directory(str(folder.parent))


def _rename(old: Path, new: Path) -> None:
    old.replace(new)
    for folder in {old.parent, new.parent}:
        RealFileSystem().sync_directory(str(folder))


def _remove_if_empty(folder: Path) -> None:
    with contextlib.suppress(OSError):
        folder.rmdir()
