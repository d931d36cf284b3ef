"""Every error that this package raises on purpose, under one root.

`StorageError` is the root. Facts (path, offset, ...) are attributes; messages are built from
them. Errors of the operating system never escape bare: they arrive as `StorageIOError` or
`DiskFullError`, raised ``from`` the `OSError`.
"""

from __future__ import annotations

from typing import Any

__all__ = [
    "BackgroundError",
    "ClosedError",
    "ConflictError",
    "CorruptionError",
    "DiskFullError",
    "FormatVersionError",
    "InvalidArgumentError",
    "InvalidTypeError",
    "LockedError",
    "NotATreeError",
    "NotFoundError",
    "ReadOnlyError",
    "StorageError",
    "StorageIOError",
    "TreeExistsError",
    "TreeFailedError",
    "UnsupportedPlatformError",
    "WaitTimeoutError",
    "WriteStallError",
]


class StorageError(Exception):
    """The root: catch it to catch everything that this package raises on purpose.

    All of them can be pickled: they cross from one process to another whole.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return _again, (type(self), self.args), self.__dict__


def _again(kind: type[StorageError], arguments: tuple[Any, ...]) -> StorageError:
    """Make an error from its message; its facts follow."""
    error = kind.__new__(kind)
    error.args = arguments
    return error


class InvalidArgumentError(StorageError, ValueError):
    """An argument has the right type and an impossible value, such as an inverted range.

    Nothing was changed. Correct the call.
    """


class InvalidTypeError(StorageError, TypeError):
    """A key or a value is not bytes-like.

    Nothing was changed. Encode the object first: the engine stores bytes and nothing else.
    """


class TreeExistsError(StorageError):
    """The directory holds a tree, and was opened with ``error_if_exists=True``.

    Attributes:
        path: The directory.
    """

    def __init__(self, path: str) -> None:
        super().__init__(f"{path}: there is a tree already")
        self.path = path


class NotFoundError(StorageError, KeyError):
    """``tree[key]`` has no such key, or a cursor is at no entry. `get` returns None instead."""


class ClosedError(StorageError):
    """The tree, the snapshot or the scan was closed (or belongs to the parent of this fork).

    Open it again.
    """


class ConflictError(StorageError):
    """A key that the transaction read was written since it began; it has written nothing.

    Retry the whole transaction, as `LSMTree.transact` does.

    Attributes:
        key: A key that was written meanwhile, or the first of a range that was deleted. None if the
            conflict cannot be checked, because the transaction lasted too long or overlapped a bulk
            load.
    """

    def __init__(self, key: bytes | None) -> None:
        what = "too much" if key is None else repr(key)
        super().__init__(f"{what} was written since the transaction began: do it again")
        self.key = key


class BackgroundError(StorageError):
    """Flush or compaction met an error that is none of storage's: a key partitioner raised, say.

    Nothing is lost, and the work is tried again; ``__cause__`` is the original error.
    """


class ReadOnlyError(StorageError):
    """A write was asked of a tree that was opened with ``read_only=True``."""


class LockedError(StorageError):
    """Another process, or this one, has the tree open for writing.

    Attributes:
        path: The lock file. The kernel holds the lock, and releases it when the process ends. A
            leftover file locks nothing, and need not be removed.
    """

    def __init__(self, path: str) -> None:
        super().__init__(f"{path}: the tree is already open for writing")
        self.path = path


class NotATreeError(StorageError):
    """The directory holds no tree and was not to become one.

    Attributes:
        path: The directory.
        has_other_files: Whether the tree was refused because the directory holds other files.
    """

    def __init__(self, path: str, reason: str, has_other_files: bool = False) -> None:
        super().__init__(f"{path}: not a tree: {reason}")
        self.has_other_files = has_other_files
        self.path = path
        self.reason = reason


class CorruptionError(StorageError):
    """Stored bytes differ from the written bytes, at a place that had been made durable.

    The engine never skips such bytes. Restore the file from a checkpoint, or salvage what
    ``python -m streambus_storage dump`` can still read.

    Attributes:
        path: The damaged file.
        offset: Where in it, in bytes; 0 where the file as a whole is wrong or missing.
        reason: A description of the damage.
    """

    def __init__(self, path: str, offset: int, reason: str) -> None:
        super().__init__(f"{path} at byte {offset}: {reason}")
        self.path = path
        self.offset = offset
        self.reason = reason


class FormatVersionError(StorageError):
    """A file was written in a format that this version does not know; nothing was touched.

    Attributes:
        path: The file.
        found: The format version in it.
        supported: The newest version that can be read.
    """

    def __init__(self, path: str, found: int, supported: int) -> None:
        super().__init__(f"{path}: format version {found}, only up to {supported} is known")
        self.path = path
        self.found = found
        self.supported = supported


class UnsupportedPlatformError(StorageError):
    """The operating system lacks calls that the engine needs; nothing was touched."""


class StorageIOError(StorageError):
    """The operating system refused an operation on a file.

    Attributes:
        path: The file or directory.
        operation: The operation that failed, such as ``"read"``.
        errno: The number of the system's error, or None.
    """

    def __init__(self, path: str, operation: str, cause: OSError) -> None:
        super().__init__(f"{path}: {operation} failed: {cause.strerror or cause}")
        self.path = path
        self.operation = operation
        self.errno = cause.errno


class DiskFullError(StorageIOError):
    """There is no room (or no quota) left. The write did not happen, reads continue.

    Writes succeed again as soon as there is room; nothing needs to be reopened.
    """


class TreeFailedError(StorageError):
    """The tree refuses writes for good, because it can no longer promise durability.

    Raised after a failed sync of the write-ahead log or of the manifest. A failed sync is final:
    the system may have dropped the unwritten pages, so a second attempt that succeeds proves
    nothing. Reads continue. Close and reopen: recovery finds the surviving writes.

    Attributes:
        cause: The error that ended it.
    """

    def __init__(self, cause: BaseException) -> None:
        super().__init__(f"the tree refuses writes since: {cause}")
        self.cause = cause


class WriteStallError(StorageError):
    """A write waited its full time for flush and compaction to catch up; it did not happen.

    Attributes:
        waited_seconds: How long it waited.
        reason: Why the write had to wait.
    """

    def __init__(self, waited_seconds: float, reason: str) -> None:
        super().__init__(f"write gave up after {waited_seconds:.3f} s: {reason}")
        self.waited_seconds = waited_seconds
        self.reason = reason


class WaitTimeoutError(StorageError, TimeoutError):
    """A wait ran out of its time.

    After `wait_durable`: the write stays, and may become durable later. After an opening with
    ``read_only=True``: the writer changed the tree during each attempt; try again.
    """
