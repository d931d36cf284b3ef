"""Tests of a path that raise `OSError` if the system cannot tell, as for a missing permission.

Since Python 3.14, the methods of `Path` return False then. A command would take a file that it may
not see, or a failing disk, for a missing file.
"""

from __future__ import annotations

import errno
import stat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

_ABSENT = frozenset((errno.ENOENT, errno.ENOTDIR, errno.ELOOP))
_ABSENT_ON_WINDOWS = frozenset((21, 123, 1921))  # no medium, an invalid name, a broken link


def _mode(path: Path) -> int | None:
    """The mode of the file that a path leads to; None if there is none."""
    try:
        return path.stat().st_mode
    except OSError as error:
        if error.errno in _ABSENT or getattr(error, "winerror", None) in _ABSENT_ON_WINDOWS:
            return None
        raise
    except ValueError:  # no file can have this name
        return None


def exists(path: Path) -> bool:
    """Whether a path leads to a file of any type."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Whether a path leads to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)
