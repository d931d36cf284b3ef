"""Finds the files that match the patterns, and follows them through rotation.

Rules:
    1. A cursor follows its file: to another match, within its folder, or by its open descriptor.
    2. When a name's newest file has left it, newer files such as ``NAME.1`` belong to that name
       too. They were created and rotated between two scans, or are copies of ``copytruncate``.
       The truncation of a file at offset 0 can leave no trace, so each of its changes may be one.
    3. A missing file keeps its cursor for a day, unless a new file needs the room.
    4. If a file with unread lines is missing, or truncated without a copy, that is a gap.
"""

from __future__ import annotations

import glob
import os
import re
import resource
import shlex
import stat
import time
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from streambus_connect._tail.file import TailedFile, UnsupportedFileError, is_prefix
from streambus_connect._tail.position import Cursor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

_FILES_MAX = 1000
_CHECKPOINT_BYTES_MAX = 700_000
"""Leaves room below a topic's default limit of 1 MiB, because a rename can lengthen a path."""
_MISSING_S_MAX = 24 * 3600
_COPY_NS_MAX = 10 * 10**9
"""How long a file may still be written between its copy and its truncation."""
_LISTINGS_MAX = 20
"""A rotation can hide a file from a listing, so a scan repeats it until two are equal."""
_COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".lz4", ".zip", ".Z")


def regular_files(paths: Iterable[str]) -> dict[str, os.stat_result]:
    """The regular files among these paths, oldest first. ``app.2`` precedes ``app.1`` in a tie."""
    found = []
    for path in sorted(paths, reverse=True):
        with suppress(OSError):
            status = os.stat(path)
            if stat.S_ISREG(status.st_mode) and not path.endswith(_COMPRESSED):
                found.append((path, status))
    return dict(sorted(found, key=lambda each: each[1].st_mtime_ns))


def _walk(top: str, parents: tuple[tuple[int, int], ...] = ()) -> Iterator[str]:
    """A folder and its visible subfolders, except those whose symlink leads back to a parent."""
    with suppress(OSError):
        status = os.stat(top)
        if (identity := (status.st_dev, status.st_ino)) not in parents:
            yield top
            for each in list(os.scandir(top)):
                if not each.name.startswith(".") and (each.is_symlink() or each.is_dir()):
                    yield from _walk(f"{each.path}/", (*parents, identity))


def _glob(pattern: str) -> Iterator[str]:
    """Expand ``**`` here, because `glob` needs exponential time if symlinks form cycles."""
    head, is_recursive, rest = re.sub(r"/\*\*$", "/**/*", pattern).partition("/**/")
    if not is_recursive:
        yield from glob.glob(pattern)  # `Path.glob` would match the hidden files of editors
        return
    for top in glob.glob(f"{head}/"):
        for folder in _walk(top):
            yield from _glob(glob.escape(folder) + rest)


def matching_files(*patterns: str) -> dict[str, os.stat_result]:
    """The regular files that match absolute patterns, oldest first."""
    return regular_files(path for each in patterns for path in _glob(each))


def name_matches(name: str, pattern: str) -> bool:
    """Whether a pattern would match a path, which need not exist."""
    is_same_depth = "**" in pattern or pattern.count("/") == name.count("/")
    return is_same_depth and fnmatchcase(name, pattern.replace("**/", "*"))


def _with_inode(files: dict[str, os.stat_result], inode: int) -> list[tuple[str, os.stat_result]]:
    return [(os.path.realpath(path), each) for path, each in files.items() if each.st_ino == inode]


def _rotated_names(live: Path, example: Path) -> re.Pattern[str]:
    """Match ``app.log.1``, ``app-2027-01-31.log``, and names that are numbered like an example.

    Without such an example, ``app-2.log`` may be another live log.
    """
    stem, suffix = re.escape(live.stem), re.escape(live.suffix)
    forms = [rf"{stem}{suffix}[.-]\d[\d._-]*", rf"{stem}[._-]20\d\d(-?\d\d){{2}}[\dT._-]*{suffix}"]
    head, has_stem, tail = example.name.partition(live.stem)
    if has_stem and example.name != live.name:
        forms.append(stem.join(re.sub(r"\d+", r"\\d+", re.escape(x)) for x in (head, tail)))
    return re.compile(rf"(?!{stem}{suffix}$)({'|'.join(forms)})")


class Tracker:
    """The tracked files and their descriptors.

    Attributes:
        files: The tracked files; those with the same name are in rotation order.
        matches: The files that matched a pattern in the last scan.
        gaps: The cursors whose unread lines are gone.
    """

    def __init__(self, patterns: list[str], warn: Callable[[str], None]) -> None:
        self.files: list[TailedFile] = []
        self.matches: dict[str, os.stat_result] = {}
        self.gaps: list[Cursor] = []
        self._patterns, self._warn = patterns, warn
        self._open: dict[TailedFile, None] = {}  # least recently used first
        self._open_max = min(resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4, _FILES_MAX)
        self._folders: dict[str, dict[str, os.stat_result]] = {}  # listed in this scan
        self._claimed: set[tuple[int, int]] = set()  # the devices and inodes found in this scan
        self._stored_bytes = 0
        self._expendable: Iterator[TailedFile] = iter(())

    def interval_s(self) -> float:
        """The time until the next scan. Scans and checkpoints cost more with many files."""
        listed = sum(map(len, self._folders.values()))
        return min((max(len(self.files), len(self.matches)) + listed // 4) // 100 / 10, 5)

    @contextmanager
    def using(self, file: TailedFile) -> Iterator[None]:
        """Let a block open a file. An unreadable file must not stop the others."""
        offset = file.cursor.offset
        try:
            yield
        except PermissionError:
            command = f"setfacl -m u:{os.geteuid()}:r {shlex.quote(file.cursor.path)}"
            self._warn(f"cannot read {file.cursor.path}: permission denied; run `{command}`")
            file.suspend()
        except UnsupportedFileError as error:
            self._warn(f"{error}, and is skipped; convert it to plain UTF-8")
            file.has_unread, file.cursor.unread_bytes = False, 0
        finally:
            if file.descriptor < 0 or file.cursor.offset != offset:
                self._open.pop(file, None)
            if file.descriptor >= 0:
                self._open[file] = None
            if len(self._open) > self._open_max:  # a rotated file may be impossible to reopen
                idle = min(self._open, key=lambda each: each.is_rotated and not each.is_finished)
                del self._open[idle]
                idle.close()

    def close(self) -> None:
        """Close all files."""
        while self._open:
            self._open.popitem()[0].close()

    def scan(self) -> None:
        """Find each cursor's file, and create cursors for new files."""
        self._stored_bytes = sum(file.cursor.stored_bytes() for file in self.files)
        newest = {file.cursor.name: (file, file.cursor.modified_ns) for file in self.files}
        for file in self._follow_all():
            with self.using(file):
                self._on_missing(file, newest.get(file.cursor.name, (file, 0))[0])
        tracked, self._expendable = set(self.files), self._find_expendable()
        rotating = set()
        for name, (file, modified_ns) in newest.items():
            is_missing = file.cursor.missing_since_s is not None
            is_truncated = file not in tracked and not is_missing
            if (file.is_rotated or is_missing or is_truncated) and self._is_wanted(name):
                if not self._add_rotated(file.cursor, modified_ns, is_truncated=is_truncated):
                    rotating.add(name)
            elif not file.cursor.offset and file.cursor.modified_ns > modified_ns:
                self._add_rotated(file.cursor, modified_ns + 1, is_truncated=False)
                self.files.sort(key=lambda each: each is file)
        for name, status in self.untracked(self.matches):
            if name not in rotating and self._make_room():
                self._add(Cursor(name, os.path.realpath(name), status.st_ino), status)

    def _follow_all(self) -> list[TailedFile]:
        """Apply rule 1, and return the files that were not found."""
        previous = None
        for _ in range(_LISTINGS_MAX):
            self.matches, self._folders, self._claimed = matching_files(*self._patterns), {}, set()
            missing = []
            # The inode of a missing file may belong to a later file, which must claim it first.
            for file in sorted(self.files, key=lambda x: x.cursor.missing_since_s is not None):
                with self.using(file):
                    if not self._follow(file):
                        missing.append(file)
            paths = [each.cursor.path for each in missing if each.cursor.missing_since_s is None]
            rotated = {each.cursor.name for each in self.files if each.is_rotated}
            paths += [os.path.realpath(x) for x, _ in self.untracked(self.matches) if x in rotated]
            folders = {path.rpartition("/")[0]: self._siblings(path) for path in paths}
            listed = [self.matches, *folders.values()] if folders else []
            inodes = {path: status.st_ino for each in listed for path, status in each.items()}
            if not folders or inodes == previous:
                break
            previous = inodes
        return missing

    def untracked(self, files: dict[str, os.stat_result]) -> Iterator[tuple[str, os.stat_result]]:
        """Select the files that have no cursor."""
        for path, status in files.items():
            if (status.st_dev, status.st_ino) not in self._claimed:
                yield path, status

    def _is_wanted(self, name: str) -> bool:
        """Whether a name still belongs to the patterns, which may have been edited."""
        return name in self.matches or any(name_matches(name, each) for each in self._patterns)

    def _siblings(self, path: str) -> dict[str, os.stat_result]:
        if (folder := path.rpartition("/")[0]) not in self._folders:
            paths = glob.glob(f"{glob.escape(folder)}/*", include_hidden=True)
            self._folders[folder] = regular_files(paths)
        return self._folders[folder]

    def _candidates(self, file: TailedFile) -> Iterator[tuple[str, os.stat_result]]:
        """The paths at which a file may be, cheapest first."""
        cursor = file.cursor
        if is_wanted := self._is_wanted(cursor.name):
            yield from regular_files([cursor.path]).items()
        yield from _with_inode(self.matches, cursor.inode)
        if is_wanted:
            yield from _with_inode(self._siblings(cursor.path), cursor.inode)

    def _follow(self, file: TailedFile) -> bool:
        cursor = file.cursor
        for path, status in self._candidates(file):
            if (status.st_dev, status.st_ino) not in self._claimed and file.is_at(path, status):
                cursor.path = path
                self._observe(file, status)
                if not self._is_wanted(cursor.name):  # the file has moved along with its pattern
                    same = (n for n, s in self.matches.items() if os.path.samestat(s, status))
                    cursor.name = next(same)
                return True
        if file.descriptor >= 0:
            self._observe(file, status := os.fstat(file.descriptor))
            if not file.is_finished or file.descriptor < 0:
                return True
            file.close()
            cursor.missing_since_s = int(time.time()) if status.st_nlink else 0
        return False

    def _on_missing(self, file: TailedFile, newest: TailedFile) -> None:
        cursor = file.cursor
        if cursor.unread_bytes and self._is_wanted(cursor.name):
            with suppress(FileNotFoundError, NotADirectoryError):
                os.stat(cursor.path)  # an inaccessible folder is no gap
            self.gaps.append(cursor)
        if cursor.missing_since_s is None:
            cursor.missing_since_s = int(time.time())
            has_successor = newest is not file and newest.cursor.offset > 0
            is_complete = has_successor or (file.is_rotated and file.is_finished)
            if self._is_wanted(cursor.name) and not is_complete:
                self._warn(
                    f"{cursor.path} is gone, with any lines after byte {cursor.offset}; keep"
                    " rotated files in their folder, and use delaycompress"
                )
        file.suspend()
        if time.time() > cursor.missing_since_s + _MISSING_S_MAX:
            self._forget(file)

    def _observe(self, file: TailedFile, status: os.stat_result) -> None:
        name = file.cursor.name
        named, folder = self.matches.get(name), name.rpartition("/")[0]
        is_rotated = not os.path.samestat(named, status) if named else os.access(folder, os.R_OK)
        if file.observe(status, is_rotated=is_rotated or not status.st_nlink):
            self._claimed.add((status.st_dev, status.st_ino))
        else:
            self._warn(f"{name} was truncated; copytruncate can lose lines, so rotate by renaming")
            if file.cursor.unread_bytes:
                self.gaps.append(file.cursor)
            self._forget(file)

    def _add_rotated(self, newest: Cursor, since_ns: int, *, is_truncated: bool) -> bool:
        """Apply rule 2. A copy of a truncated file continues at that file's offset.

        Returns False if another rotation has begun; the name's later files must then wait.
        """
        name, truncated = newest.name, newest if is_truncated else None
        rotated = _rotated_names(Path(base := os.path.realpath(name)), Path(newest.path))
        is_copied = newest.path == base and (is_truncated or not newest.offset)
        for path, status in self.untracked(self._siblings(base)):
            if not rotated.fullmatch(path.rpartition("/")[2]):
                continue
            if truncated and status.st_mtime_ns >= since_ns - _COPY_NS_MAX:
                self.gaps = [each for each in self.gaps if each is not truncated]
                copy = replace(
                    truncated, path=path, inode=status.st_ino, generation=0, unread_bytes=0
                )
                if self._add(copy, status):
                    truncated = None
                    continue
                if status.st_mtime_ns <= since_ns:  # a copy that ends before the offset
                    continue
            if status.st_mtime_ns < since_ns or (is_copied and is_prefix(path, base)):
                continue  # it is older, or a copy whose truncation has yet to follow
            if self._make_room():
                is_added = self._add(Cursor(name, path, status.st_ino), status)
                if not is_added and not _with_inode(regular_files([path]), status.st_ino):
                    return False
        return True

    def _add(self, cursor: Cursor, status: os.stat_result) -> bool:
        for known in [each for each in self.files if each.cursor.inode == cursor.inode]:
            with self.using(known):
                if known.is_at(cursor.path, status):  # it has returned during this scan
                    return False
        with self.using(file := TailedFile(cursor)):
            if file.open(cursor.path):
                self.files.append(file)
                self._stored_bytes += cursor.stored_bytes()
                self._observe(file, status)
        return (status.st_dev, status.st_ino) in self._claimed

    def _make_room(self) -> bool:
        while len(self.files) >= _FILES_MAX or self._stored_bytes > _CHECKPOINT_BYTES_MAX:
            if (file := next(self._expendable, None)) is None:
                self._warn(
                    f"cannot read new files, because {len(self.files)} are tracked; delete old"
                    " files, or divide the paths among several connectors"
                )
                return False
            self._forget(file)
        return True

    def _find_expendable(self) -> Iterator[TailedFile]:
        matched = {status.st_ino for status in self.matches.values()}
        rotated = [each for each in self.files if each.cursor.inode not in matched]
        yield from [each for each in rotated if each.is_rotated and each.is_finished]
        missing = [each for each in self.files if each.cursor.missing_since_s is not None]
        yield from sorted(missing, key=lambda each: each.cursor.missing_since_s or 0)

    def _forget(self, file: TailedFile) -> None:
        file.close()
        self._open.pop(file, None)
        self.files.remove(file)
        self._stored_bytes -= file.cursor.stored_bytes()
