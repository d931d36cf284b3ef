"""An `ObjectStore` in a folder, which may be a slow or hanging network share."""

from __future__ import annotations

import contextlib
import errno
import heapq
import os
import posixpath
import re
from functools import partial
from itertools import accumulate, islice
from typing import TYPE_CHECKING, TypeVar

from streambus_broker.objects.sealing import LOGS, OWNER
from streambus_client.stores.transfers import Transfer
from streambus_storage import RealFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

_ResultT = TypeVar("_ResultT")

_TEMP_SUFFIX = re.compile(r"#\d+$")
"""The suffix of a file that is still being written, or was left by a crash."""
_READ_BYTES = 512 * 1024
_UNSUPPORTED = {errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL}
_AT_FDCWD, _RENAME_NOREPLACE = -100, 1  # Linux's values


class FolderStore:
    """An `ObjectStore` in a folder: each object is a file, and its name is the relative path.

    Args:
        url: ``file://`` and the folder's path, without escapes.
        timeout_s: How long the file system may be silent.
    """

    def __init__(self, url: str, timeout_s: float) -> None:
        self._url = url
        self._folder = url.removeprefix("file://")
        self._timeout_s = timeout_s

    async def create(self, name: str, data: bytes | memoryview) -> None:
        """See `ObjectStore`."""

        def put(_: Transfer) -> None:
            if name != OWNER:
                _check_mounted(self._folder)
            _create_file(self._folder, name, data)
            _check_mounted(self._folder)  # the share may have been unmounted meanwhile

        await self._request(name, put, len(data))

    async def read(self, name: str) -> bytes | memoryview:
        """See `ObjectStore`."""

        def get(transfer: Transfer) -> bytes:
            chunks = []
            with open(_path_of(self._folder, name), "rb", buffering=0) as file:
                while chunk := file.read(_READ_BYTES):
                    transfer.report_progress()
                    chunks.append(chunk)
            return b"".join(chunks)

        return await self._request(name, get)

    async def read_range(self, name: str, start: int, size_bytes: int) -> bytes | memoryview:
        """See `ObjectStore`."""

        def get(_: Transfer) -> bytes:
            with open(_path_of(self._folder, name), "rb") as file:
                file.seek(start)
                return file.read(size_bytes)

        return await self._request(name, get)

    async def names(self, folder: str, after: str = "", limit: int | None = None) -> list[str]:
        """See `ObjectStore`."""

        def gather(transfer: Transfer) -> list[str]:
            return list(
                islice(_files_below(self._folder, folder.strip("/"), after, transfer), limit)
            )

        return await self._request(folder, gather)

    async def delete(self, names: Sequence[str]) -> None:
        """See `ObjectStore`."""

        def remove(name: str, _: Transfer) -> None:
            os.unlink(_path_of(self._folder, name))

        for name in names:
            with contextlib.suppress(FileNotFoundError):
                await self._request(name, partial(remove, name))

    def _probe(self) -> None:
        os.statvfs(self._folder)  # unlike file attributes, network shares do not cache this

    async def _request(
        self, name: str, request: Callable[[Transfer], _ResultT], upload_bytes: int = 0
    ) -> _ResultT:
        try:
            return await Transfer(self._timeout_s, url=self._url).run(
                request, upload_bytes, self._probe
            )
        except TimeoutError:
            problem = f"timed out after {self._timeout_s:g} s of silence on {name}"
            raise TimeoutError(f"{self._url} {problem}") from None
        except FileNotFoundError:
            raise FileNotFoundError(f"{self._url}/{name} is missing") from None


def _path_of(folder: str, name: str) -> str:
    """Return an object's path.

    Raises:
        OSError: The name, which may come from a stored manifest, leads out of the folder.
    """
    if "\0" in name or not {"", ".", ".."}.isdisjoint(name.split("/")):
        raise OSError(f"{name!r} is not a valid object name")
    return os.path.join(folder, name)


def _files_below(folder: str, prefix: str, after: str, transfer: Transfer) -> Iterator[str]:
    """List the objects below a prefix in order, and read only the folders that this reaches.

    The prefix may be missing. Unfinished files are listed only in `LOGS`.
    """
    try:
        entries = os.scandir(os.path.join(folder, prefix))
    except FileNotFoundError, NotADirectoryError:
        return
    names, head = [], posixpath.join(prefix, "")
    with entries:
        for entry in entries:
            transfer.report_progress()
            name = head + entry.name
            if entry.is_dir():
                if (name := f"{name}/") > after or after.startswith(name):
                    names.append(name)
            elif name > after and entry.is_file():
                names.append(name)
    heapq.heapify(names)
    while names:
        if (name := heapq.heappop(names)).endswith("/"):
            yield from _files_below(folder, name, after, transfer)
        elif name.startswith(f"{LOGS}/") or not _TEMP_SUFFIX.search(name):
            yield name


def _check_mounted(folder: str) -> None:
    """Check that the backup's folder is still mounted.

    Raises:
        OSError: The owner file is missing, as in the empty mount point of an unmounted share.
    """
    if not os.path.exists(os.path.join(folder, OWNER)):
        raise OSError(f"{folder} has no file {OWNER!r}: the share is not mounted here")


def _create_file(folder: str, name: str, data: bytes | memoryview) -> None:
    """Create a file atomically: sync it first, then link it to its final name.

    Otherwise a crash could leave an empty manifest file, which would block the backup permanently.

    Raises:
        FileExistsError: There is a file of this name.
        OSError: The file system fails.
    """
    path = _path_of(folder, name)
    temp_path = f"{path}#{int.from_bytes(os.urandom(8))}"  # see _TEMP_SUFFIX
    for parent in accumulate(name.split("/")[:-1], os.path.join):
        with contextlib.suppress(FileExistsError):
            os.mkdir(os.path.join(folder, parent), 0o770)  # the brokers may share only a group
    try:
        with contextlib.closing(RealFileSystem().create(temp_path)) as file:
            file.append(data)
            file.sync()
        _publish(temp_path, path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temp_path)
    _sync_parents(folder, path)


def _publish(temp_path: str, path: str) -> None:
    """Give a file its final name atomically, unless that name exists.

    NFS can do this only with a hard link, and some SMB shares only with an exclusive rename.
    """
    try:
        os.link(temp_path, path)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        _rename_exclusively(temp_path, path)


def _rename_exclusively(old: str, new: str) -> None:
    import ctypes  # `os` lacks renameat2

    rename, code = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None), errno.ENOSYS
    if rename is not None:
        if not rename(_AT_FDCWD, os.fsencode(old), _AT_FDCWD, os.fsencode(new), _RENAME_NOREPLACE):
            return
        code = ctypes.get_errno()
    if code in _UNSUPPORTED:
        raise OSError(
            f"the file system of {new} supports neither hard links nor exclusive renames;"
            " for a mounted bucket, use its s3://, gs:// or az:// URL"
        )
    raise OSError(code, os.strerror(code), new)


def _sync_parents(folder: str, path: str) -> None:
    """Fsync each parent directory of a new file, up to the backup's root folder."""
    while True:
        path = os.path.dirname(path)
        RealFileSystem().sync_directory(path)
        if os.path.samefile(path, folder):
            return
