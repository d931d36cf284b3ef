"""Finds the files that match the patterns, and follows them through rotation.

Rules:
    1. A cursor follows its file: to another match, within its folder, to a folder of rotations, or
       by its open descriptor.
    2. If the file is gone or truncated, the cursor moves to a rotation with the same content, which
       may be compressed, or else to a replacement with that content. An open file is read to its
       end first, and reserves its copy meanwhile.
    3. When a name's newest file has left it, newer files such as ``NAME.1`` belong to that name
       too. They were created and rotated between two scans, or are copies of ``copytruncate``.
       The truncation of a file at offset 0 can leave no trace, so each of its changes may be one.
    4. A missing file keeps its cursor for a day, unless a new file needs the room.
    5. If a file with unread lines is missing without a copy, that is a gap. If it vanished while
       the source was not scanning, it may have had more lines, and its cursor is suspect.
"""

from __future__ import annotations

import glob
import math
import os
import shlex
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from streambus_connect._plugin import Finding
from streambus_connect._system import open_files_limit
from streambus_connect._tail.content import COMPRESSED, UnsupportedFileError, plain_name
from streambus_connect._tail.file import TailedFile, is_prefix
from streambus_connect._tail.listing import (
    dated_like,
    in_rotation_order,
    is_older,
    matching_files,
    name_matches,
    regular_files,
    rotated_names,
    subfolders,
    with_inode,
)
from streambus_connect._tail.position import Cursor

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_FILES_MAX = 1000
_CHECKPOINT_BYTES_MAX = 700_000
"""Leaves room below a topic's default limit of 1 MiB, because a rename can lengthen a path."""
_MISSING_S_MAX = 24 * 3600
_COPY_NS_MAX = 10 * 10**9
"""How long a file may still be written between its copy and its truncation."""
_LISTINGS_MAX = 20
"""A rotation can hide a file from a listing, so a scan repeats it until two are equal."""
_WATCHED_S_MAX = 20
"""After a longer time between two scans, files may have come and gone unseen."""
_RETIRED_NS = 3600 * 10**9
"""A file that is this much older than the newest one is no longer written."""
_NO_INODE = 0
"""Marks a cursor whose content is gone, even if its file still exists."""


def _grant_command(path: Path, modes: str = "r") -> str:
    """The command that lets this process read a file, or enter the folder that prevents it."""
    command = f"setfacl -m u:{os.geteuid()}:{modes}"
    try:
        if path.stat().st_uid == os.geteuid():  # an ACL entry does not apply to the owner
            command = f"chmod u+{modes}"
    except OSError as error:
        if isinstance(error, PermissionError) and path != path.parent:
            return _grant_command(path.parent, "rx")
    return f"{command} {shlex.quote(str(path))}"


class Tracker:
    """The tracked files and their descriptors.

    Attributes:
        files: The tracked files; those with the same name are in rotation order.
        matches: The files that matched a pattern in the last scan.
        gaps: The cursors whose unread lines are gone.
        denied: By path, the files that the source may not read, since the last scan began.
        is_full: Whether the last scan had no room for a new file.
    """

    def __init__(
        self, patterns: list[str], rotated_folders: list[str], report: Callable[[Finding], None]
    ) -> None:
        self.files: list[TailedFile] = []
        self.matches: dict[str, os.stat_result] = {}
        self.gaps: list[Cursor] = []
        self.denied: dict[str, Finding] = {}
        self.is_full = False
        self._patterns, self._rotated_folders, self._report = patterns, rotated_folders, report
        self._scanned_at, self._is_watching = -math.inf, False
        self._open: dict[TailedFile, None] = {}  # least recently used first
        self._open_max = min(open_files_limit() // 4, _FILES_MAX)
        self._folders: dict[str, dict[str, os.stat_result]] = {}  # listed in this scan
        self._claimed: set[tuple[int, int]] = set()  # the devices and inodes found in this scan
        self._stored_bytes = 0
        self._expendable: Iterator[TailedFile] = iter(())

    def warn(self, problem: str, remedy: str) -> None:
        """Report a problem that does not stop the source."""
        self._report(Finding(problem, remedy, is_error=False))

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
        except PermissionError as error:  # after a rotation, only the error has the new path
            path = os.fsencode(error.filename or file.cursor.path).decode(errors="replace")
            remedy = f"run `{_grant_command(Path(path))}`"
            if not self._is_read_rotation(path):
                self.denied[path] = Finding(f"cannot read {path}: permission denied", remedy)
            file.suspend()
        except UnsupportedFileError as error:
            self.warn(f"{error}, and is skipped", "convert it to plain UTF-8")
            file.has_unread, file.cursor.unread_bytes = False, 0
            if file.is_compressed:
                self._suspect(file.cursor)
        finally:
            if file.descriptor < 0 or file.cursor.offset != offset:
                self._open.pop(file, None)
            if file.descriptor >= 0:
                self._open[file] = None
            if len(self._open) > self._open_max:  # a rotated file may be impossible to reopen
                idle = min(self._open, key=lambda each: each.is_rotated and not each.is_finished)
                del self._open[idle]
                idle.close()

    def _is_read_rotation(self, path: str) -> bool:
        """Whether a rotated file is read to its end, and unchanged. It then needs no permission."""
        return any(
            (x.inode, x.modified_ns, x.unread_bytes) == (status.st_ino, status.st_mtime_ns, 0)
            and (x.offset == status.st_size or path.endswith(COMPRESSED))
            and path != os.path.realpath(x.name)
            for status in regular_files([path]).values()
            for x in (each.cursor for each in self.files)
        )

    def close(self) -> None:
        """Close all files."""
        while self._open:
            self._open.popitem()[0].close()

    def restore(self, cursors: list[Cursor]) -> None:
        """Return to stored cursors. Open files stay open, because they may have been deleted."""
        opened = {x.cursor.identity: x for x in self.files if x.descriptor >= 0}
        self.files, self.gaps = list(map(TailedFile, cursors)), []
        kept = [(x, old) for x in self.files if (old := opened.pop(x.cursor.identity, None))]
        names = {each.name for each in cursors}
        for (name, inode, generation), old in opened.items():  # found after the checkpoint
            if name not in names and not old.is_compressed:
                self.files.append(TailedFile(Cursor(name, old.cursor.path, inode, generation)))
                kept.append((self.files[-1], old))
            elif not os.fstat(old.descriptor).st_nlink:
                self._suspect(old.cursor)
        for file, old in kept:
            file.descriptor = os.dup(old.descriptor)
        self.close()
        self._open = {file: None for file, _ in kept}

    def scan(self) -> None:
        """Find each cursor's file, and create cursors for new files."""
        self._is_watching = time.monotonic() < self._scanned_at + _WATCHED_S_MAX
        self._scanned_at, self.is_full, self.denied = time.monotonic(), False, {}
        self._stored_bytes = sum(file.cursor.stored_bytes() for file in self.files)
        newest = {file.cursor.name: (file, file.cursor.modified_ns) for file in self.files}
        retired_ns = max((time_ns for _, time_ns in newest.values()), default=0) - _RETIRED_NS
        lost = [*self._follow_all(), *(each for each in self.files if each.is_detached)]
        truncated = {each for each in lost if each.cursor.inode == _NO_INODE}
        # A short file, such as a mere header, would also match the copy of a longer one.
        for file in sorted(lost, key=lambda each: -each.cursor.offset):
            last = newest.get(file.cursor.name, (file, 0))[0]
            with self.using(file):
                if file.descriptor >= 0:
                    self._on_detached(file, last)
                elif copy := self._find_copy(file, last):
                    self._move(file, *copy)
                else:
                    self._on_missing(file, last, retired_ns)
        self._expendable = self._find_expendable()
        rotating = set()
        for name, (file, modified_ns) in newest.items():
            is_missing = file.cursor.missing_since_s is not None
            if (file.is_rotated or is_missing) and self._is_wanted(name):
                since_ns = modified_ns + (file.cursor.inode == _NO_INODE)  # after a short copy
                known = set() if file.cursor.offset or is_missing else set(self.files) - {file}
                if not self._add_rotated(file.cursor, since_ns, is_truncated=file in truncated):
                    rotating.add(name)
                if not (file.cursor.offset or is_missing):  # a later file may have reused its inode
                    self.files.sort(key=lambda x: -1 if x in known else x.cursor.modified_ns)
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
        return self._listing(path.rpartition("/")[0])

    def _listing(self, folder: str) -> dict[str, os.stat_result]:
        if folder not in self._folders:
            paths = glob.glob(f"{glob.escape(folder)}/*", include_hidden=True)
            self._folders[folder] = regular_files(paths)
        return self._folders[folder]

    def _rotations(self, cursor: Cursor, *, is_verified: bool) -> dict[str, os.stat_result]:
        """The untracked files that are named like rotations of a cursor's name, oldest first.

        A caller that verifies their content also gets names that may belong to another log.
        """
        live = Path(os.path.realpath(cursor.name))
        examples = [
            cursor.path,
            *(x.cursor.path for x in self.files if x.cursor.name == cursor.name),
        ]
        folders = {str(Path(x).parent) for x in examples if Path(x).name != live.name}
        folders.update(*[dated_like(x) for x in map(Path, folders) if x.parent == live.parent])
        folders.update(self._folders_near(str(live), has_subfolders=is_verified))
        names = rotated_names(live, examples, is_verified=is_verified)
        found = [
            (path, status)
            for folder in sorted(folders)
            for path, status in self.untracked(self._listing(folder))
            if names.fullmatch(path.rpartition("/")[2])
            # A compressor removes its input when it has finished.
            and (
                plain_name(path) in (path, str(live))
                or plain_name(path) not in self._listing(folder)
            )
        ]
        return in_rotation_order(dict(found))

    def _folders_near(self, path: str, *, has_subfolders: bool) -> list[str]:
        folder = Path(path).parent
        named = [os.path.realpath(folder / each) for each in self._rotated_folders]
        return [str(folder), *named, *(subfolders(str(folder)) if has_subfolders else ())]

    def _is_sought(self, cursor: Cursor) -> bool:
        """Whether to search widely for a file: when it goes missing, and at each start."""
        is_new = cursor.missing_since_s is None or not self._is_watching
        return is_new and self._is_wanted(cursor.name)

    def _candidates(self, file: TailedFile) -> Iterator[tuple[str, os.stat_result]]:
        """The paths at which a file may be, cheapest first."""
        cursor = file.cursor
        if is_wanted := self._is_wanted(cursor.name):
            yield from regular_files([cursor.path]).items()
        yield from with_inode(self.matches, cursor.inode)
        if is_wanted:
            yield from with_inode(self._siblings(cursor.path), cursor.inode)
        if self._is_sought(cursor) and (file.descriptor < 0 or os.fstat(file.descriptor).st_nlink):
            for folder in self._folders_near(cursor.path, has_subfolders=True):
                yield from with_inode(self._listing(folder), cursor.inode)

    def _follow(self, file: TailedFile) -> bool:
        cursor, file.is_detached = file.cursor, False
        for path, status in self._candidates(file):
            if (status.st_dev, status.st_ino) not in self._claimed and file.is_at(path, status):
                cursor.path = path
                if not self._observe(file, status):
                    return False
                if not self._is_wanted(cursor.name):  # the file has moved along with its pattern
                    same = (n for n, s in self.matches.items() if os.path.samestat(s, status))
                    cursor.name = next(same)
                return True
        file.is_detached = file.descriptor >= 0 and self._observe(file, os.fstat(file.descriptor))
        return file.is_detached

    def _find_copy(self, file: TailedFile, newest: TailedFile) -> tuple[str, os.stat_result] | None:
        """Apply rule 2. Without bytes to compare, the first later rotation is the copy."""
        cursor = file.cursor
        is_needed = file is newest or cursor.offset or cursor.unread_bytes
        if (
            not is_needed
            or not self._is_sought(cursor)
            or (file.is_compressed and not (cursor.unread_bytes or cursor.is_suspect))
        ):
            return None
        since_ns = cursor.modified_ns - (_COPY_NS_MAX if cursor.offset else 0)
        rotations = self._rotations(cursor, is_verified=cursor.offset > 0).items()
        for path, status in sorted(rotations, key=lambda x: x[1].st_mtime_ns < cursor.modified_ns):
            if is_older(path, status, since_ns):
                continue
            try:
                if status.st_ino == file.copy_inode or file.is_copied_to(
                    path, status, is_whole=False
                ):
                    return path, status
            except UnsupportedFileError, PermissionError:
                if file.descriptor >= 0:  # it needs no copy, and this one is the likeliest
                    return path, status
        is_comparable = cursor.offset or (file.descriptor >= 0 and cursor.unread_bytes)
        if file is newest and is_comparable and cursor.inode != _NO_INODE:
            for path, status in self.untracked(regular_files([os.path.realpath(cursor.name)])):
                if path == cursor.path and file.is_copied_to(path, status, is_whole=True):
                    return path, status
        return None

    def _move(self, file: TailedFile, path: str, status: os.stat_result) -> None:
        """Continue in a copy. If that has just moved, the next scan follows it."""
        is_read = file.is_finished and file.is_rotated
        file.close()
        file.suspend()
        file.cursor, file.is_detached, file.copy_inode = (
            file.cursor.moved(path, status),
            False,
            None,
        )
        file.is_rotated = True
        if is_read:
            file.cursor.unread_bytes = 0
        if file.open(path):
            self._observe(file, status)

    def _on_detached(self, file: TailedFile, newest: TailedFile) -> None:
        cursor, is_linked = file.cursor, os.fstat(file.descriptor).st_nlink > 0
        copy = None if is_linked else self._find_copy(file, newest)
        if copy and (file.is_finished or copy[0] == os.path.realpath(cursor.name)):
            self._move(file, *copy)
        elif copy:
            cursor.path, file.copy_inode = (
                cursor.path if file.is_compressed else plain_name(copy[0]),
                copy[1].st_ino,
            )
            self._claimed.add((copy[1].st_dev, copy[1].st_ino))
        elif file.is_finished:
            file.close()
            cursor.missing_since_s = int(time.time()) if is_linked else 0
            self._on_missing(file, newest, 0)
        elif file is newest and not self._is_watching and cursor.name in self.matches:
            self._suspect(cursor)  # its successors may be gone as well

    def _on_missing(self, file: TailedFile, newest: TailedFile, retired_ns: int) -> None:
        cursor, is_wanted = file.cursor, self._is_wanted(file.cursor.name)
        is_new = cursor.missing_since_s is None
        has_successor = newest is not file and newest.cursor.offset > 0
        is_complete = has_successor or file.is_compressed or (file.is_rotated and file.is_finished)
        if cursor.unread_bytes and is_wanted:
            with suppress(FileNotFoundError, NotADirectoryError):
                os.stat(cursor.path)  # an inaccessible folder is no gap
            self.gaps.append(cursor)
        if is_new and is_wanted and not is_complete:
            is_retired = cursor.name not in self.matches and cursor.modified_ns < retired_ns
            cursor.is_suspect = not (self._is_watching or is_retired)
            if cursor.inode != _NO_INODE:
                self.warn(
                    f"{cursor.path} is gone, with any lines after byte {cursor.offset}",
                    "keep more rotated files, in their folder or in rotated_folders",
                )
        if cursor.missing_since_s is None:
            is_kept = cursor.inode != _NO_INODE or cursor.is_suspect
            cursor.missing_since_s = int(time.time()) if is_kept else 0
        file.suspend()
        if time.time() > cursor.missing_since_s + _MISSING_S_MAX:
            self._forget(file)

    def _suspect(self, cursor: Cursor) -> None:
        """Remember that lines may be missing after a cursor, which itself continues."""
        if not any(x.cursor.is_suspect and x.cursor.path == cursor.path for x in self.files):
            lost = replace(cursor, inode=_NO_INODE, unread_bytes=0, is_suspect=True)
            lost.missing_since_s = int(time.time())
            self.files.insert(0, TailedFile(lost))

    def _observe(self, file: TailedFile, status: os.stat_result) -> bool:
        """Claim a file that was found; return False if it was truncated."""
        cursor, name = file.cursor, file.cursor.name
        named, folder = self.matches.get(name), name.rpartition("/")[0]
        is_rotated = not os.path.samestat(named, status) if named else os.access(folder, os.R_OK)
        cursor.missing_since_s, cursor.is_suspect = None, False
        if file.observe(status, is_rotated=is_rotated or not status.st_nlink):
            self._claimed.add((status.st_dev, status.st_ino))
            return True
        self.warn(f"{name} was truncated", "copytruncate can lose lines, so rotate by renaming")
        file.close()
        file.suspend()
        cursor.inode = _NO_INODE
        return False

    def _add_rotated(self, newest: Cursor, since_ns: int, *, is_truncated: bool) -> bool:
        """Apply rule 3.

        Returns False if another rotation has begun; the name's later files must then wait.
        """
        name, base = newest.name, os.path.realpath(newest.name)
        is_copied = is_truncated or (newest.path == base and not newest.offset)
        for path, status in self.untracked(self._rotations(newest, is_verified=False)):
            if newest.inode == _NO_INODE and 0 < since_ns - status.st_mtime_ns <= _COPY_NS_MAX:
                self.gaps = [x for x in self.gaps if x is not newest]  # it ends before the offset
            if is_older(path, status, since_ns) or (is_copied and is_prefix(path, base)):
                continue  # it is older, or a copy whose truncation has yet to follow
            if newest.path.endswith(".tmp") and regular_files([newest.path]):
                continue  # the temporary file is being copied or compressed
            if self._has_moved(name):
                return False
            cursor = Cursor(name, path, status.st_ino).moved(path, status)
            if self._make_room() and not self._add(cursor, status):
                if not with_inode(regular_files([path]), status.st_ino):
                    return False
                if not os.access(path, os.R_OK):
                    self._suspect(cursor)
        return True

    def _has_moved(self, name: str) -> bool:
        """Whether a file of a name has left its path during this scan, perhaps for a copy."""
        found = [x.cursor for x in self.files if x.cursor.name == name and not x.is_detached]
        return any(
            not with_inode(regular_files([each.path]), each.inode)
            for each in found
            if each.missing_since_s is None
        )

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
                self.is_full = True
                return False
            self._forget(file)
        return True

    def _find_expendable(self) -> Iterator[TailedFile]:
        matched = {status.st_ino for status in self.matches.values()}
        rotated = [each for each in self.files if each.cursor.inode not in matched]
        yield from [each for each in rotated if each.is_rotated and each.is_finished]
        missing = [each for each in self.files if each.cursor.missing_since_s is not None]
        yield from sorted(
            missing, key=lambda x: (x.cursor.is_suspect, x.cursor.missing_since_s or 0)
        )

    def _forget(self, file: TailedFile) -> None:
        file.close()
        self._open.pop(file, None)
        self.files.remove(file)
        self._stored_bytes -= file.cursor.stored_bytes()
