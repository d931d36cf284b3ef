"""Lists the files that match patterns, and recognizes the names of rotations."""

from __future__ import annotations

import glob
import os
import re
import stat
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_connect._tail.content import COMPRESSED, plain_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_NUMBER = r"(?:\d|Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_YEAR = re.compile(r"20\d\d")


def regular_files(paths: Iterable[str]) -> dict[str, os.stat_result]:
    """The regular files among these paths, oldest first. ``app.2`` precedes ``app.1`` in a tie."""
    found = []
    for path in sorted(paths, reverse=True):
        with suppress(OSError):
            status = os.stat(path)
            if stat.S_ISREG(status.st_mode):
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
    """The uncompressed files that match absolute patterns, oldest first."""
    return regular_files(
        path for each in patterns for path in _glob(each) if not path.endswith(COMPRESSED)
    )


def name_matches(name: str, pattern: str) -> bool:
    """Whether a pattern would match a path, which need not exist."""
    is_same_depth = "**" in pattern or pattern.count("/") == name.count("/")
    return is_same_depth and fnmatchcase(name, pattern.replace("**/", "*"))


def subfolders(folder: str) -> list[str]:
    """The visible folders directly inside a folder."""
    return [each.rstrip("/") for each in glob.glob(f"{glob.escape(folder)}/*/")]


def with_inode(files: dict[str, os.stat_result], inode: int) -> list[tuple[str, os.stat_result]]:
    """Select the files that have an inode, and resolve their symlinks."""
    return [(os.path.realpath(path), each) for path, each in files.items() if each.st_ino == inode]


def _numbered_like(text: str) -> str:
    """A pattern for a text with other numbers, weekdays and months."""
    return f"{_NUMBER}+".join(map(re.escape, re.split(f"{_NUMBER}+", text)))


def dated_like(folder: Path) -> list[str]:
    """The folders beside a folder such as ``2027-01`` that differ from it only by their dates."""
    others = subfolders(str(folder.parent)) if _YEAR.search(folder.name) else ()
    return [each for each in others if re.fullmatch(_numbered_like(folder.name), Path(each).name)]


def is_older(path: str, status: os.stat_result, time_ns: int) -> bool:
    """Whether a file was certainly last written before a time. bzip2 keeps only whole seconds."""
    is_truncated = path.endswith(COMPRESSED) and status.st_mtime_ns % 10**9 == 0
    return status.st_mtime_ns + (10**9 - 1 if is_truncated else 0) < time_ns


def in_rotation_order(files: dict[str, os.stat_result]) -> dict[str, os.stat_result]:
    """Sort by modification time. Compressed files come first if their names confirm that.

    The kubelet compresses a file at the next rotation, which makes it newer than its successor.
    Dates ascend. Numbers descend as in logrotate, unless three files show that they ascend.
    """
    by_time = sorted(files, key=lambda path: files[path].st_mtime_ns)
    by_kind = sorted(by_time, key=lambda path: not path.endswith(COMPRESSED))
    names = [plain_name(Path(each).name) for each in by_kind]
    if all(map(_YEAR.search, names)):
        is_confirmed = by_kind == sorted(files)
    else:
        numbers = [list(map(int, re.findall(r"\d+", each))) for each in names]
        steps = list(pairwise(numbers))
        ascends = len(steps) > 1 and all(x < y for x, y in steps)
        is_confirmed = not any(map(_YEAR.search, names)) and (
            ascends or all(x > y for x, y in steps)
        )
    return {path: files[path] for path in (by_kind if is_confirmed else by_time)}


def rotated_names(live: Path, examples: Iterable[str], *, is_verified: bool) -> re.Pattern[str]:
    """Match ``app.log.1``, ``app-2027-01-31.log``, and names that are numbered like an example.

    Without such an example, ``app-2.log`` may be another live log. Each name may have the
    suffix of a compressed file. A caller that verifies the content also gets ``app.1.log``, and
    the compressed files that have a number or date anywhere in the name.
    """
    stem, suffix = re.escape(live.stem), re.escape(live.suffix)
    forms = [rf"{stem}{suffix}[.-]\d[\d._-]*", rf"{stem}[._-]20\d\d(-?\d\d){{2}}[\dT._-]*{suffix}"]
    for example in {Path(plain_name(each)).name for each in examples} - {live.name}:
        head, has_stem, tail = example.partition(live.stem)
        if has_stem:
            forms.append(stem.join(map(_numbered_like, (head, tail))))
    packed = "|".join(map(re.escape, COMPRESSED))
    if is_verified:
        stamp = rf"{_NUMBER}({_NUMBER}|[TZ:+._-])*"
        stamped = rf"{stamp}{stem}{suffix}|{stem}[._-]+{stamp}{suffix}|{stem}{suffix}[._-]{stamp}"
        forms += [rf"{stem}\.\d+{suffix}", rf"({stamped})(\.bak|\.old)?({packed})"]
    return re.compile(
        rf"(?!{stem}{suffix}$)({'|'.join(forms)})({packed})?|{stem}(\.\d+)?{suffix}({packed})"
    )
