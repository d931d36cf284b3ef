"""The exceptions of this package, all derived from `StorageError`.

Details such as path and offset are available as attributes. An `OSError` is always wrapped in a
`StorageIOError` or `DiskFullError`, and set as its ``__cause__``.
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
    "ReentrantCallError",
    "StorageError",
    "StorageIOError",
    "TreeExistsError",
    "TreeFailedError",
    "UnsupportedPlatformError",
    "WaitTimeoutError",
    "WriteStallError",
]


class StorageError(Exception):
    """The base class of all storage errors.

    Every storage error can be pickled with its attributes, and so passed between processes.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return _again, (type(self), self.args), self.__dict__


def _again(kind: type[StorageError], arguments: tuple[Any, ...]) -> StorageError:
    """Recreate an error from its message; pickle restores the attributes afterwards."""
    error = kind.__new__(kind)
    error.args = arguments
    return error


class InvalidArgumentError(StorageError, ValueError):
    """An argument has the right type but an invalid value, such as an inverted range.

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
        super().__init__(f"{path}: a tree already exists")
        self.path = path


class NotFoundError(StorageError, KeyError):
    """The key in ``tree[key]`` does not exist, or a cursor is not on an entry.

    `get` returns None instead of raising this error.
    """


class ClosedError(StorageError):
    """The tree, snapshot or scan is closed, or was inherited through a fork.

    Open it again.
    """


class ConflictError(StorageError):
    """A key that the transaction read was modified concurrently. Nothing was written.

    Retry the whole transaction, as `LSMTree.transact` does.

    Attributes:
        key: A key that was written concurrently, or the start key of a range that was deleted. None
            if the conflict cannot be checked, because the transaction lasted too long or overlapped
            a bulk load.
    """

    def __init__(self, key: bytes | None) -> None:
        what = "too much data" if key is None else repr(key)
        super().__init__(f"{what} was written since the transaction began; retry the transaction")
        self.key = key


class BackgroundError(StorageError):
    """A flush or compaction raised an unexpected exception, for example from a key partitioner.

    Nothing is lost, and the work is retried; ``__cause__`` is the original error.
    """


class ReadOnlyError(StorageError):
    """A write was attempted on a tree opened with ``read_only=True``."""


class ReentrantCallError(StorageError, RuntimeError):
    """The call would wait for an unfinished call that the same thread has made on this tree.

    This happens in a signal handler, a finalizer or a callback. Nothing was changed. Set a flag
    there, and make the call after the interrupted one has returned.
    """

    def __init__(self) -> None:
        super().__init__(
            "reentrant call: a signal handler, finalizer or callback interrupted another call on"
            " this tree; make the call after that one has returned"
        )


class LockedError(StorageError):
    """The tree is already open for writing, in this process or another.

    Attributes:
        path: The lock file. The kernel holds the lock, and releases it when the process ends. A
            leftover file locks nothing, and need not be removed.
    """

    def __init__(self, path: str) -> None:
        super().__init__(f"{path}: the tree is already open for writing")
        self.path = path


class NotATreeError(StorageError):
    """The directory contains no tree, and creating one was not requested or not possible.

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
    """Data that had been made durable is corrupt or missing.

    The engine never skips such bytes. Restore the file from a checkpoint, or salvage the entries
    that ``python -m streambus_storage dump`` can still read.

    Attributes:
        path: The corrupt file.
        offset: The byte offset, or 0 if the whole file is invalid or missing.
        reason: A description of the corruption.
    """

    def __init__(self, path: str, offset: int, reason: str) -> None:
        super().__init__(f"{path} at byte {offset}: {reason}")
        self.path = path
        self.offset = offset
        self.reason = reason


class FormatVersionError(StorageError):
    """A file has an unsupported format version. Nothing was modified.

    Attributes:
        path: The file.
        found: The format version in it.
        supported: The newest version that can be read.
    """

    def __init__(self, path: str, found: int, supported: int) -> None:
        super().__init__(f"{path}: format version {found}, but the newest supported is {supported}")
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
    """The disk or quota is full. The write was not applied; reads still work.

    Writes succeed again once space is available, without reopening the tree.
    """


class TreeFailedError(StorageError):
    """The tree rejects all further writes, because it can no longer guarantee durability.

    Raised after a failed sync of the write-ahead log or of the manifest. A failed sync is final:
    the system may have dropped the unwritten pages, so a second attempt that succeeds proves
    nothing. Reads continue. Close and reopen: recovery finds the surviving writes.

    Attributes:
        cause: The error that caused the failure.
    """

    def __init__(self, cause: BaseException) -> None:
        super().__init__(f"the tree refuses writes after a failure: {cause}")
        self.cause = cause


class WriteStallError(StorageError):
    """A write timed out waiting for flush and compaction to catch up, and was not applied.

    Attributes:
        waited_seconds: How long the write waited.
        reason: Why the write had to wait.
    """

    def __init__(self, waited_seconds: float, reason: str) -> None:
        super().__init__(f"write timed out after {waited_seconds:.3f} s: {reason}")
        self.waited_seconds = waited_seconds
        self.reason = reason


class WaitTimeoutError(StorageError, TimeoutError):
    """A wait timed out.

    If raised by `wait_durable`, the write remains applied and may become durable later. If raised
    while opening with ``read_only=True``, the writer changed the tree during every attempt; retry
    the open.
    """
