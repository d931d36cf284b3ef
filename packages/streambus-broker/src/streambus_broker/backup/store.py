"""Stores for backups: folders, and buckets through obstore, which is loaded on first use."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import heapq
import os
import posixpath
import re
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.backup.format import OWNER
from streambus_broker.errors import BackupError
from streambus_storage import RealFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from streambus_broker.environment import ObjectStore

_ResultT = TypeVar("_ResultT")

TIMEOUT_S = 30.0
"""The timeout of one request, including retries."""
_RETRY_TIMEOUT_S = 25
"""The time at which obstore stops retrying, before its caller times out."""
_SCHEMES = {
    "s3": "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, for S3-compatible stores,"
    " AWS_ENDPOINT",
    "gs": "GOOGLE_SERVICE_ACCOUNT",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
_ALLOW_HTTP = {"s3": "AWS_ALLOW_HTTP", "gs": "GOOGLE_ALLOW_HTTP", "az": "AZURE_ALLOW_HTTP"}
_CREDENTIALS = re.compile(r"^[^/:]*:.*@|\?")
"""Matches credentials in a URL: ``KEY:SECRET@`` before the bucket, or a signature after it."""
_INSTALL_HINT = "run `pip install 'obstore>=0.8,<1'` here and on every broker"
_TEMP_SUFFIX = re.compile(r"#\d+$")
"""The suffix of a file that is still being written, or was left by a crash."""


def check_url(url: str) -> str:
    """Normalize a backup URL to the form that the cluster stores, without a trailing slash.

    Raises:
        BackupError: It names neither a folder nor a bucket, or holds credentials.
    """
    scheme, _, location = url.partition("://")
    if not location and os.path.isabs(url):
        scheme, location = "file", url
    if scheme == "file" and os.path.isabs(location):
        return "file://" + (posixpath.normpath(location))
    if scheme in _SCHEMES and _CREDENTIALS.search(location):  # the URL is stored, logged and shown
        remedy = f"leave them out, and set {_SCHEMES[scheme]} in the environment of every broker"
        raise BackupError(f"{scheme}://***", "holds credentials", remedy)
    from urllib.parse import urlsplit  # most brokers have no backup

    with contextlib.suppress(ValueError):  # brackets, as in s3://[bucket]
        if scheme in _SCHEMES and urlsplit(url).netloc:
            return url.rstrip("/")
    raise BackupError(
        url,
        "is not a valid backup URL",
        "use the absolute path of a folder that all brokers share (/mnt/backup/prod),"
        " s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
    )


def open_store(url: str) -> ObjectStore:
    """Open the folder or bucket at a URL, without sending a request.

    Raises:
        BackupError: The URL is wrong, the folder is not there, or a bucket needs obstore.
    """
    url = check_url(url)
    scheme = url.partition("://")[0]
    if scheme == "file":
        if not os.path.isdir(url.removeprefix("file://")):
            raise BackupError(url, "is not a folder", "create it, and share it among all brokers")
        return _FolderStore(url)
    try:
        from obstore.exceptions import BaseError
        from obstore.store import from_url
    except ImportError:
        raise BackupError(url, "needs a library that is not installed", _INSTALL_HINT) from None
    try:
        options: dict[str, Any] = {
            "client_options": {"timeout": "20s", "connect_timeout": "5s"},
            "retry_config": {
                "max_retries": 5,
                "retry_timeout": dt.timedelta(seconds=_RETRY_TIMEOUT_S),
            },
        }
        if os.environ.get(_ALLOW_HTTP[scheme], "").lower() == "true":
            options["client_options"]["allow_http"] = True
        return _BucketStore(url, from_url(url, **options))
    except (BaseError, ValueError) as exc:
        remedy = f"set {_SCHEMES[scheme]} in the environment of every broker"
        raise BackupError(url, f"cannot be opened: {_first_line(exc)}", remedy) from exc


class _FolderStore:
    """An `ObjectStore` in a folder: each object is a file, and its name is the relative path."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._folder = url.removeprefix("file://")

    async def create(self, name: str, data: bytes | memoryview) -> None:
        """See `ObjectStore`."""

        def put() -> None:
            if name != OWNER:
                _check_mounted(self._folder)
            _create_file(self._folder, name, data)
            _check_mounted(self._folder)  # the share may have been unmounted meanwhile

        await _in_thread(self._url, name, put)

    async def read(self, name: str) -> bytes | memoryview:
        """See `ObjectStore`."""

        def get() -> bytes:
            with open(_path_of(self._folder, name), "rb") as file:
                return file.read()

        return await _in_thread(self._url, name, get)

    async def names(self, folder: str, after: str = "", limit: int | None = None) -> list[str]:
        """See `ObjectStore`."""

        def gather() -> list[str]:
            found = _files_below(self._folder, folder.strip("/"))
            later = (name for name in found if name > after)
            return sorted(later) if limit is None else heapq.nsmallest(limit, later)

        return await _in_thread(self._url, folder, gather)

    async def delete(self, names: Sequence[str]) -> None:
        """See `ObjectStore`."""
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                await _in_thread(self._url, name, partial(os.unlink, _path_of(self._folder, name)))


class _BucketStore:
    """An `ObjectStore` in a bucket.

    Args:
        url: The bucket's URL, for error messages.
        store: The obstore client.
    """

    def __init__(self, url: str, store: Any) -> None:
        self._url = url
        self._store = store

    async def create(self, name: str, data: bytes | memoryview) -> None:
        """See `ObjectStore`."""
        import obstore

        put = partial(obstore.put, self._store, name, data, mode="create", use_multipart=False)
        await self._request(name, put)

    async def read(self, name: str) -> bytes | memoryview:
        """See `ObjectStore`."""
        import obstore

        return await self._request(name, lambda: memoryview(obstore.get(self._store, name).bytes()))

    async def names(self, folder: str, after: str = "", limit: int | None = None) -> list[str]:
        """See `ObjectStore`."""
        import obstore

        def gather() -> list[str]:
            found = obstore.list(self._store, folder, offset=after or None)
            return sorted(islice((each["path"] for page in found for each in page), limit))

        return await self._request(folder, gather)

    async def delete(self, names: Sequence[str]) -> None:
        """See `ObjectStore`."""
        import obstore

        for name in names:
            with contextlib.suppress(FileNotFoundError):
                await self._request(name, partial(obstore.delete, self._store, name))

    async def _request(self, name: str, request: Callable[[], _ResultT]) -> _ResultT:
        """Run a request in a thread; raise the errors that `ObjectStore` documents.

        Obstore's coroutines are not used: they complete on obstore's own threads, which abort the
        process if Python is shutting down.
        """
        from obstore.exceptions import AlreadyExistsError, BaseError

        try:
            return await _in_thread(self._url, name, request)
        except AlreadyExistsError:
            raise FileExistsError(f"{self._url}/{name} exists") from None
        except BaseError as exc:
            raise OSError(f"{self._url}/{name}: {_first_line(exc)}") from exc


async def _in_thread(url: str, name: str, request: Callable[[], _ResultT]) -> _ResultT:
    """Run a blocking request for `TIMEOUT_S` at most: a network share can hang, too."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await asyncio.to_thread(request)
    except TimeoutError:
        raise TimeoutError(f"{url} timed out after {TIMEOUT_S:g} s on {name}") from None
    except FileNotFoundError:
        raise FileNotFoundError(f"{url}/{name} is missing") from None


def _path_of(folder: str, name: str) -> str:
    """Return an object's path.

    Raises:
        OSError: The name, which may come from a stored manifest, leads out of the folder.
    """
    if "\0" in name or not {"", ".", ".."}.isdisjoint(name.split("/")):
        raise OSError(f"{name!r} is not a valid object name")
    return os.path.join(folder, name)


def _files_below(folder: str, prefix: str) -> Iterator[str]:
    """List the objects below a prefix, without unfinished files; a missing prefix has none."""
    try:
        entries = os.scandir(os.path.join(folder, prefix))
    except (FileNotFoundError, NotADirectoryError):
        return
    with entries:
        for entry in entries:
            name = posixpath.join(prefix, entry.name)
            if entry.is_dir():
                yield from _files_below(folder, name)
            elif entry.is_file() and not _TEMP_SUFFIX.search(name):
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
    with contextlib.suppress(FileExistsError):
        os.mkdir(os.path.dirname(path))
    try:
        with contextlib.closing(RealFileSystem().create(temp_path)) as file:
            file.append(data)
            file.sync()
        os.link(temp_path, path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temp_path)
    _sync_parents(folder, path)


def _sync_parents(folder: str, path: str) -> None:
    """Fsync each parent directory of a new file, up to the backup's root folder."""
    while True:
        path = os.path.dirname(path)
        RealFileSystem().sync_directory(path)
        if os.path.samefile(path, folder):
            return


def _first_line(error: Exception) -> str:
    """The message of an obstore error, without its debug dump."""
    return str(error).partition("\n")[0]
