"""Validates store URLs, and opens the folder or bucket that they name."""

from __future__ import annotations

import contextlib
import os
import posixpath
import re
import threading
from typing import TYPE_CHECKING, TypeVar

from streambus_broker.errors import BackupError
from streambus_broker.system import IS_WINDOWS

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.environment import ObjectStore

_ResultT = TypeVar("_ResultT")

TIMEOUT_S = 30.0
"""How long a store may be silent by default."""
_SCHEMES = {
    "s3": "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, for S3-compatible stores,"
    " AWS_ENDPOINT",
    "gs": "GOOGLE_SERVICE_ACCOUNT",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
_CREDENTIALS = re.compile(r"^[^/:]*:.*@|\?")
"""Matches credentials in a URL: ``KEY:SECRET@`` before the bucket, or a signature after it."""
_INSTALL_HINT = "run `pip install 'obstore>=0.8,<1'` here and on every broker"
_DROPPED_PART = re.compile(r"(?i)[#\x00-\x1f]| $|/(\.|%2e){1,2}(/|$)|^(s3|gs)://[^/]*[:@]")
"""Matches the parts of a bucket's URL that do not reach the store."""
_LOOKUP_S = 1.0
_hung_lookups: dict[str, threading.Thread] = {}  # by path


def _is_absolute(path: str) -> bool:
    return posixpath.isabs(path) or os.path.isabs(path)  # a command on Windows may name either


def check_url(url: str) -> str:
    """Normalize a backup URL to the form that the cluster stores, without a trailing slash.

    Raises:
        BackupError: It names neither a folder nor a bucket, or holds credentials.
    """
    scheme, _, location = url.partition("://")
    if _is_absolute(url):
        scheme, location = "file", url
    if scheme == "file" and _is_absolute(location) and "\0" not in location:
        return "file://" + (posixpath.normpath(location))
    if scheme in _SCHEMES and _CREDENTIALS.search(location):  # the URL is stored, logged and shown
        remedy = f"leave them out, and set {_SCHEMES[scheme]} in the environment of every broker"
        raise BackupError(f"{scheme}://***", "holds credentials", remedy)
    from urllib.parse import urlsplit  # most brokers have no backup

    with contextlib.suppress(ValueError):  # brackets, as in s3://[bucket]
        if scheme in _SCHEMES and urlsplit(url).netloc:
            return url.rstrip("/")
    raise BackupError(
        "***" if _CREDENTIALS.search(location or url) else url,
        "is not a valid store URL",
        "use the absolute path of a folder that all brokers share (/mnt/shared/prod),"
        " s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
    )


def check_unambiguous(url: str) -> None:
    """Refuse a bucket's URL that would lead to another prefix than it appears to name.

    A running backup that an earlier release started at such a URL is not checked.

    Raises:
        BackupError: URL parsing would drop a part of it.
    """
    url = check_url(url)
    if not url.startswith("file:") and _DROPPED_PART.search(url):
        remedy = (
            "write # as %23, and leave out . and .. segments, control characters and trailing"
            " spaces; a host and port belong in AWS_ENDPOINT. A backup that an earlier release"
            " wrote to this URL is at the URL without the # and all that follows it"
        )
        raise BackupError(repr(url), "has a part that the store would ignore", remedy)


def check_separate(url: str, other_url: str, other_name: str) -> None:
    """Refuse nested locations: deleting or expiring the outer one would destroy the inner one.

    Raises:
        BackupError: One location is or contains the other, or a folder does not respond.
    """
    locations = [check_url(url), check_url(other_url)]
    if all(each.startswith("file://") for each in locations):
        locations = [_real_path(each) for each in locations]
    outer, inner = sorted(os.path.join(each, "") for each in locations)
    if inner.startswith(outer):
        raise BackupError(url, f"overlaps {other_name}", "choose a separate folder or prefix")


def _real_path(url: str) -> str:
    if (path := _look_up(os.path.realpath, url)) is None:
        raise BackupError(url, "does not respond", "check its file system, and try again")
    return path


def _look_up(query: Callable[[str], _ResultT], url: str) -> _ResultT | None:
    """Query a folder's path; None if its file system hangs, which blocks the caller only once."""
    path, results = url.removeprefix("file://"), list[_ResultT]()
    if (earlier := _hung_lookups.get(path)) is not None and earlier.is_alive():
        return None
    thread = threading.Thread(target=lambda: results.append(query(path)), daemon=True)
    thread.start()
    thread.join(_LOOKUP_S)
    if results:
        return results[0]
    _hung_lookups[path] = thread
    return None


def open_store(url: str, timeout_s: float = TIMEOUT_S) -> ObjectStore:
    """Open the folder or bucket at a URL, without sending a request.

    Its requests fail once the store has been silent or busy for ``timeout_s``.

    Raises:
        BackupError: The URL is wrong, the folder is not there, or a bucket needs obstore.
    """
    url = check_url(url)
    scheme = url.partition("://")[0]
    if scheme == "file":
        if IS_WINDOWS:
            raise BackupError(
                url, "is a folder, which needs Linux or macOS", "use WSL or a container"
            )
        if _look_up(os.path.isdir, url) is False:  # if it hangs, its requests time out
            raise BackupError(url, "is not a folder", "create it, and share it among all brokers")
        from streambus_broker.objects.folder import FolderStore  # most brokers have no backup

        return FolderStore(url, timeout_s)
    try:
        from streambus_client.stores.bucket import BucketStore  # loads obstore
    except ImportError:
        raise BackupError(url, "needs a library that is not installed", _INSTALL_HINT) from None
    # An inherited AWS_PROFILE must not change the identity of a broker with a machine role.
    profile = os.environ.get("BACKUP_AWS_PROFILE") if scheme == "s3" else None
    try:
        return BucketStore(url, timeout_s, defaults={"profile": profile} if profile else {})
    except ValueError as exc:
        remedy = (
            "check the URL, and on every broker its table in the file that STREAMBUS_STORES names,"
            f" or {'BACKUP_AWS_PROFILE' if profile else _SCHEMES[scheme]} in the environment"
        )
        raise BackupError(url, f"cannot be opened: {exc}", remedy) from exc
