"""A folder or a prefix in an object store, in which files appear whole and durable."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from secrets import token_hex
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_client.errors import InputError
from streambus_client.inputs.quantities import parse_duration_ms
from streambus_client.runtime.paths import exists, is_dir
from streambus_client.runtime.system import fsync
from streambus_client.stores.bucket import BucketStore
from streambus_client.stores.failures import parse_failure
from streambus_client.stores.options import (
    STORES_VARIABLE,
    by_name,
    check_endpoint,
    overlay,
    variables_for,
)
from streambus_connect._failure_points import failure_points
from streambus_connect._system import require_unix
from streambus_connect.errors import ConfigError, FatalError, OutageError

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from pathlib import Path

STATE = "_connect.state"
"""The folder of a sink's own files. No topic has this name, and Spark and pyarrow skip it."""
_SILENCE_S = 30.0
_RETRIES_MAX = 2
"""Few, because the runtime reports an outage and retries."""
_ResultT = TypeVar("_ResultT")


def outage(store: Folder | Bucket, error: Exception) -> OutageError:
    """Describe a storage error without the credentials that it may repeat."""
    secrets = store.client.secrets if isinstance(store, Bucket) else ()
    return OutageError(f"cannot use {store.root}: {parse_failure(str(error), secrets).reason}")


def sync(*paths: Path) -> None:
    """Make the contents of files, or the entries of folders, durable."""
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            with failure_points("sync"):
                fsync(descriptor)
        finally:
            os.close(descriptor)


def _make_folder(path: Path) -> None:
    if not is_dir(path):
        _make_folder(path.parent)
        path.mkdir(exist_ok=True)
        sync(path.parent)
        return
    # A writer syncs a new folder's entry before it adds files, unless it crashes in between.
    with suppress(PermissionError), os.scandir(path) as entries:
        if not any(entries) and os.access(path.parent, os.W_OK):
            sync(path.parent)


class Folder:
    """A local folder. Names are relative to it."""

    def __init__(self, root: Path) -> None:
        require_unix("tables in local folders")
        self.root = root

    def check(self) -> None:
        """Raise `OutageError` if the store is unusable. It writes nothing."""
        try:
            nearest = next(each for each in (self.root, *self.root.parents) if exists(each))
        except OSError as error:
            raise OutageError(f"cannot examine {self.root}: {error.strerror}") from error
        if not (is_dir(nearest) and os.access(nearest, os.W_OK | os.X_OK)):
            raise OutageError(f"{nearest} is not a writable folder")

    def prepare(self) -> None:
        """Get ready for the first write."""
        _make_folder(self.root)

    def names(self, folder: str) -> list[str]:
        """The sorted names of the files in a folder, which may be missing."""
        with suppress(FileNotFoundError):
            return sorted(os.listdir(self.root / folder))
        return []

    def read(self, name: str) -> bytes:
        """A file's content."""
        return (self.root / name).read_bytes()

    def create(self, name: str, data: bytes) -> None:
        """Write a new file, or raise `FileExistsError`. A crash may leave ``NAME.RANDOM``."""
        path, temporary = self.root / name, self.root / f"{name}.{token_hex(8)}"
        _make_folder(path.parent)
        try:
            temporary.write_bytes(data)
            sync(temporary)
            os.link(temporary, path)
        finally:
            temporary.unlink(missing_ok=True)
        sync(path.parent)

    def copy(self, name: str, target: str) -> None:
        """Copy a file to a name that no other content ever gets."""
        path = self.root / target
        _make_folder(path.parent)
        with suppress(FileExistsError):
            os.link(self.root / name, path)
        sync(path.parent)

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        (self.root / name).unlink(missing_ok=True)

    def sync(self, folder: str) -> None:
        """Make a folder's deletions durable, and the files that another writer has created."""
        sync(self.root / folder)


def _silence_s(options: dict[str, str]) -> float:
    """How long a store may be silent; a longer `timeout` for whole requests extends it."""
    with suppress(InputError):  # obstore validates the option
        return max(_SILENCE_S, 2 * parse_duration_ms(options.get("timeout", "1s")) / 1000)
    return _SILENCE_S


class Bucket:
    """A prefix in an object store, with the methods of `Folder`."""

    def __init__(self, url: str, options: dict[str, str]) -> None:
        self.root = url
        self._is_probed = False
        allow_http = os.environ.get("AWS_ALLOW_HTTP")  # for the stores of all vendors
        try:
            self._store = BucketStore(
                url,
                _silence_s(options),
                options=options,
                defaults={"allow_http": allow_http} if allow_http else {},
                adds_checksum=False,
                reconnects_max=_RETRIES_MAX,
            )
            self.client = self._store.client
            if url.startswith("s3:"):
                check_endpoint(overlay(variables_for(url), self.client.options))
        except InputError as error:
            if os.environ.get(STORES_VARIABLE) or "profile" in by_name(options):  # these reload
                raise OutageError(f"cannot use {url}: {error}") from None
            raise ConfigError("storage_options", f"cannot be used: {error}") from None

    def library_options(self) -> dict[str, str]:
        """The present options and credentials, for a library that sends its own requests."""
        try:
            options = self.client.static_options()
        except (InputError, OSError) as error:
            raise outage(self, error) from None
        return {"timeout": "120s", **options, "max_retries": str(_RETRIES_MAX)}

    def _run(self, request: Coroutine[Any, Any, _ResultT]) -> _ResultT:
        try:
            return asyncio.run(request)
        except FileExistsError:
            raise
        except OSError as error:
            raise outage(self, error) from None

    def check(self) -> None:
        """Test the credentials."""
        self._run(self._store.names(STATE, limit=1))

    def prepare(self) -> None:
        """Refuse a store that would let two writers commit the same records."""
        if self._is_probed:
            return
        with suppress(FileExistsError):
            for _ in range(2):
                self.create(f"{STATE}/.probe", b"1")
            raise FatalError(
                f"{self.root} ignores create-if-absent (If-None-Match), so records could be lost"
                " or repeated",
                remedy="upgrade the object store, or use another",
            )
        self._is_probed = True

    def names(self, folder: str) -> list[str]:
        """See `Folder`."""
        found = self._run(self._store.names(folder))
        depth = sum(map(bool, folder.split("/")))
        return [each.rpartition("/")[2] for each in found if each.count("/") == depth]

    def read(self, name: str) -> bytes:
        """See `Folder`."""
        return bytes(self._run(self._store.read(name)))

    def create(self, name: str, data: bytes) -> None:
        """After a lost response, the existing file can be this call's own."""
        self._run(self._store.create(name, data))

    def copy(self, name: str, target: str) -> None:
        """See `Folder`."""
        self._run(self._store.copy(name, target))

    def delete(self, name: str) -> None:
        """See `Folder`."""
        self._run(self._store.delete([name]))

    def sync(self, folder: str) -> None:
        """Do nothing, because an object is durable once it is visible."""
