"""Translates `OSError` into this package's exceptions."""

from __future__ import annotations

import copy
import errno
from typing import TYPE_CHECKING

from streambus_storage.errors import DiskFullError, StorageError, StorageIOError

if TYPE_CHECKING:
    from typing import TypeVar

    SomeError = TypeVar("SomeError", bound=StorageError)

_DISK_FULL_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT))


def to_storage_error(path: str, operation: str, cause: OSError) -> StorageError:
    """Translate ``cause`` into this package's error."""
    kind = DiskFullError if cause.errno in _DISK_FULL_ERRNOS else StorageIOError
    return kind(path, operation, cause)


def clear_tracebacks(error: SomeError) -> SomeError:
    """Clear the tracebacks of a stored error and its causes, and return the error.

    The frames of a failed merge refer to its tables, which would prevent their deletion.
    """
    each: BaseException | None = error
    while each is not None:
        each.__traceback__ = None
        each = each.__cause__ or each.__context__
    return error


def copy_error(error: SomeError) -> SomeError:
    """Return a copy of a stored error, for raising.

    Raising the same exception object repeatedly would pile up the frames of every caller.
    """
    fresh = copy.copy(error)
    fresh.__cause__ = error
    return fresh


class translate:  # noqa: N801 - reads as a statement: ``with translate(path, "read"):``
    """Turn an `OSError` in the block into a `StorageIOError` or a `DiskFullError`."""

    __slots__ = ("_operation", "_path")

    def __init__(self, path: str, operation: str) -> None:
        self._path = path
        self._operation = operation

    def __enter__(self) -> None:
        return

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, OSError) and not isinstance(error, StorageError):
            raise to_storage_error(self._path, self._operation, error) from error
