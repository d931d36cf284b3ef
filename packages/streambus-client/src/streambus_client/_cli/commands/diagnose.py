"""``streambus diagnose``: one file with the facts that a support request needs."""

from __future__ import annotations

import io
import json
import os
import platform
import sys
import tarfile
import time
import urllib.request
from contextlib import closing
from dataclasses import asdict
from http.client import HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from streambus_client._cli._admin import open_admin
from streambus_client._cli._options import DEFAULT_BROKERS, Brokers, TimeoutS
from streambus_client._cli._profile import profile
from streambus_client._cli._redaction import redact
from streambus_client._cli._runner import print_message
from streambus_client._security import authorization_of
from streambus_client._version import __version__
from streambus_client.errors import ClientError
from streambus_client.inputs import options
from streambus_client.inputs.paths import check_readable, read_bytes, read_chunks, source_name
from streambus_client.inputs.text import detect_encoding, to_utf8, with_lf
from streambus_client.runtime.denials import suppress_denial
from streambus_client.runtime.paths import is_file
from streambus_protocol import HAS_ACCELERATOR

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator

    from streambus_client import Admin


LOG_BYTES_MAX = 20 << 20
"""The maximum number of bytes included from the end of each log file."""
_PAGES = ("health", "metrics", "metrics/detail", "metrics/kafka")
_NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""The errors that OpenSSL versions report for a plaintext response."""


def diagnose(
    file: Annotated[
        Path | None,
        typer.Argument(
            parser=options.path,
            metavar="[FILE]",
            help="The archive to write. [streambus-DATE.tar.gz]",
        ),
    ] = None,
    log: Annotated[
        list[Path] | None,
        typer.Option(
            "--log",
            "-l",
            parser=options.path,
            metavar="LOG",
            help="A broker's log file, including its rotated files; repeatable.",
        ),
    ] = None,
    config: Annotated[
        list[Path] | None,
        typer.Option(
            "--config",
            "-c",
            parser=options.path,
            metavar="TOML",
            help="A broker's configuration file; repeatable.",
        ),
    ] = None,
    http: Annotated[
        list[str] | None,
        typer.Option("--http", metavar="HOST:PORT", help="A broker's metrics address; repeatable."),
    ] = None,
    brokers: Brokers = DEFAULT_BROKERS,
    timeout_s: TimeoutS = 10.0,
) -> None:
    """Pack logs, settings and metrics for a support request.

    The archive also holds the cluster's state. Secrets and records are redacted; review
    the file before you send it.
    """
    target = file or Path(time.strftime("streambus-%Y%m%d-%H%M%S.tar.gz"))
    for path in (*(log or ()), *(config or ())):
        check_readable(path)  # before the archive is created
    # Make the archive readable only by its owner, and never overwrite an existing file.
    handle = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    count = 0
    with os.fdopen(handle, "wb") as raw, closing(tarfile.open(fileobj=raw, mode="w:gz")) as packed:
        for name, text in _collect_files(brokers, timeout_s, log or [], config or [], http or []):
            data = redact(text).encode()
            entry = tarfile.TarInfo(f"streambus/{name}")
            entry.size, entry.mtime, entry.mode = len(data), int(time.time()), 0o600
            packed.addfile(entry, io.BytesIO(data))
            count += 1
    print_message(
        f"{target}: {count} files, {target.stat().st_size:,} bytes; review it before you send it"
    )


def _collect_files(
    brokers: str, timeout_s: float, logs: list[Path], configs: list[Path], http: list[str]
) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each file in the archive.

    If some information is unavailable, its file contains the reason instead.
    """
    about = {"client": __version__, "python": sys.version, "platform": platform.platform()}
    yield "about.json", json.dumps(about | {"accelerator": HAS_ACCELERATOR}, indent=2)
    details = suppress_denial("parts of the cluster's state; see the archive's *.error.txt")
    with open_admin(brokers, timeout_s) as admin:
        for name, collect in _COLLECTORS.items():
            try:
                yield f"{name}.json", json.dumps(collect(admin), indent=2, default=str)
            except ClientError as error:
                details.excuse(error)
                yield f"{name}.error.txt", str(error)
    for address in http:
        for page in _PAGES:
            name = f"{address.replace(':', '-')}/{page.replace('/', '-')}.txt"
            try:
                yield name, _fetch_page(f"{address}/{page}", timeout_s)
            except (OSError, HTTPException) as error:
                yield name, f"cannot be read: {error}"
    for number, path in enumerate(configs, 1):
        yield f"settings/{number}-{path.name}", _read_settings(path)
    for number, path in enumerate(logs, 1):
        for each in (path, *sorted(path.parent.glob(f"{path.name}.[0-9]*"))):
            yield f"logs/{number}-{each.name}", _read_tail(each)


def _fetch_page(url: str, timeout_s: float) -> str:
    """Fetch the URL ``HOST:PORT/PATH`` with the credentials of the current security profile."""
    security = profile()
    if security is not None:
        request = urllib.request.Request(f"https://{url}")
        if security.logs_in:
            request.add_unredirected_header("Authorization", authorization_of(security))
        try:
            return _read(request, timeout_s, security.context())
        except urllib.error.URLError as error:
            # A cluster that is migrating to certificates still serves HTTP without TLS.
            if getattr(error.reason, "reason", "") not in _NO_TLS:
                raise
    return _read(urllib.request.Request(f"http://{url}"), timeout_s, None)


def _read(request: urllib.request.Request, timeout_s: float, tls: ssl.SSLContext | None) -> str:
    try:
        with urllib.request.urlopen(request, timeout=timeout_s, context=tls) as response:  # noqa: S310 - http or https
            text: str = response.read().decode(errors="replace")
    except urllib.error.HTTPError as response:  # an unhealthy broker gives the reason here
        with response:
            text = response.read().decode(errors="replace")
    return text


def _read_settings(path: Path) -> str:
    """Read a settings file, valid or not. UTF-16 must be decoded, or redaction would miss it."""
    content = b"".join(with_lf(to_utf8((read_bytes(path),), source_name(path))))
    return content.decode(errors="replace")


def _read_tail(path: Path) -> str:
    """Read the last complete lines of a log."""
    end = bytearray()
    is_truncated = is_file(path) and path.stat().st_size > LOG_BYTES_MAX
    if is_truncated:
        with path.open("rb") as file:
            encoding, _ = detect_encoding(file.read(4))
            file.seek(-LOG_BYTES_MAX, os.SEEK_END)
            text = file.read(LOG_BYTES_MAX).decode(encoding, errors="replace")
    else:  # also a pipe, whose size is unknown
        for chunk in to_utf8(read_chunks(path), source_name(path)):
            end += chunk
            is_truncated = is_truncated or len(end) > LOG_BYTES_MAX
            del end[:-LOG_BYTES_MAX]
        text = end.decode(errors="replace")
    return text.partition("\n")[2] if is_truncated else text


def _topics(admin: Admin) -> Any:
    return [asdict(admin.describe_topic(each.name)) for each in admin.list_topics()]


def _groups(admin: Admin) -> Any:
    groups = [admin.describe_group(each.name) for each in admin.list_groups()]
    return [
        {"group": each.name, "state": each.state, "members": len(each.members), "lag": each.lag}
        for each in groups
    ]


_COLLECTORS: dict[str, Callable[[Admin], Any]] = {
    "cluster": lambda admin: asdict(admin.describe_cluster()),
    "health": lambda admin: [asdict(each) for each in admin.health()],
    "settings": lambda admin: [asdict(each) for each in admin.alter_cluster({})],
    "topics": _topics,
    "groups": _groups,
}
