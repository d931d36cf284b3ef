"""``streambus backup``: back a cluster up continuously, and inspect the backup."""

from __future__ import annotations

import asyncio
import datetime as dt
import os
import random
import time
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from streambus_broker.backup.reader import list_restorable_ranges, verify
from streambus_broker.backup.repository import opener
from streambus_broker.commands.certificates import SERVERS, Brokers, TimeoutS
from streambus_broker.commands.output import Output, OutputOption, write_json
from streambus_broker.config.table import INT64_MAX, MIB, MINUTE_MS, parse_setting, setting
from streambus_broker.errors import BrokerError, SettingError
from streambus_broker.objects.damage import record_damage
from streambus_broker.objects.store import check_unambiguous, open_store
from streambus_client import Admin, Security
from streambus_client.inputs import options
from streambus_client.inputs.quantities import format_size
from streambus_client.runtime.terminal import print_lines

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.backup.repository import Repository
    from streambus_client import BackupStatus

EXIT_FAILED, EXIT_EXISTS, EXIT_CHECK_FAILED = 1, 6, 8
STORE_TIMEOUT_S = 40.0
"""The request timeout of the backup and tier commands.

It exceeds the controller's object store timeout, so the controller can report why the store failed.
"""
_INEXACT = "  inexact: a partition was offline or stuck, or lacks history"


@dataclass(frozen=True)
class _Quantities:
    """The value formats of `--keep` and `--throttle`."""

    keep_ms: int = setting(0, "a time", minimum=MINUTE_MS, maximum=INT64_MAX)
    throttle_bytes_per_s: int = setting(0, "bytes", minimum=MIB, maximum=INT64_MAX)


app = typer.Typer(
    no_args_is_help=True, help="Back up the cluster continuously, and verify backups."
)
Key = Annotated[str, typer.Option("--key", metavar="FILE", help="Key file of an encrypted backup.")]
Url = Annotated[str, typer.Argument(metavar="[URL]", help="The backup's URL. [the cluster's own]")]


@app.command()
def start(
    url: Annotated[
        str,
        typer.Argument(
            metavar="URL", help="A folder that all brokers share, or an s3://, gs:// or az:// URL."
        ),
    ],
    keep: Annotated[
        str, typer.Option(metavar="TIME", help="How far back you can restore: 30d. [everything]")
    ] = "",
    throttle: Annotated[
        str,
        typer.Option(metavar="BYTES", help="Upload limit per broker per second: 50MiB. [no limit]"),
    ] = "",
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = STORE_TIMEOUT_S,
) -> None:
    """Start saving all committed records continuously.

    The brokers upload in the background, with the credentials in their own environment. If the
    whole cluster is lost, at most the last ten seconds are lost by default. Run the command again
    to change the URL or options.
    """
    with open_admin(brokers, timeout_s) as admin:
        status = admin.start_backup(
            expand_url(url),
            keep_ms=_parse_quantity("keep_ms", keep, "--keep"),
            throttle_bytes_per_s=_parse_quantity("throttle_bytes_per_s", throttle, "--throttle"),
        )
    print_lines(f"saving to {status.url} from now on; `streambus backup status` shows the progress")


@app.command()
def stop(
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = STORE_TIMEOUT_S,
) -> None:
    """Stop the backup; existing backup data is kept."""
    with open_admin(brokers, timeout_s) as admin:
        admin.stop_backup()
    print_lines("backup stopped; existing backup data is kept")


@app.command()
def status(
    output: OutputOption = Output.table,
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = STORE_TIMEOUT_S,
) -> None:
    """Show the backup's progress; exits with 8 if the backup is blocked."""
    with open_admin(brokers, timeout_s) as admin:
        found = admin.backup_status()
    if not found.url:
        _fail("this cluster has no backup; `streambus backup start URL` starts one")
    if found.problem:
        print_lines(f"streambus backup: {found.problem}", err=True)
    show_status(found, output)
    if found.problem:
        raise typer.Exit(EXIT_CHECK_FAILED)


def show_status(found: BackupStatus, output: Output) -> None:
    """Print a backup's status as text or JSON."""
    if output is not Output.table:
        write_json(asdict(found), output)
        return
    print_lines(f"backup    {found.url}")
    print_lines(f"restore   {_restorable_span(found)}")
    if found.partial_ms is not None:
        print_lines(f"partial   {_with_age(found.partial_ms)}")
    if found.is_exact is False:
        exact = "no restore point" if found.exact_ms is None else _with_age(found.exact_ms)
        print_lines(f"exact     {exact}")
        cause = "they lack history" if found.partial_ms else "a partition is offline or stuck"
        print_lines(f"warning   newer restore points need `restore --inexact`: {cause}")
    if found.history_records:
        print_lines(f"history   {found.history_records} records left to copy")
    for label, time_ms in (("verified", found.verified_ms), ("rehearsed", found.restored_ms)):
        print_lines(f"{label:9} {'nothing yet' if time_ms is None else _with_age(time_ms)}")
    if found.restored_ms is not None:
        print_lines(f"{'':9} (all metadata; only a sample of recent records and group offsets)")
    for topic, count in found.behind.items():
        if count != 0:
            behind = "not known yet" if count is None else f"{count} records behind"
            print_lines(f"{topic:30}  {behind}")


def _restorable_span(found: BackupStatus) -> str:
    """The controller reports no restore point while it cannot read the backup."""
    if found.last_ms is not None:
        return f"{format_time(found.first_ms)} to {format_time(found.last_ms)}"
    has_read_backup = found.partial_ms is not None or any(
        count is not None for count in found.behind.values()
    )
    if not has_read_backup and (found.problem or found.verified_ms is not None):
        return "unknown until the brokers can read the backup"
    return "nothing yet"


def _with_age(time_ms: int) -> str:
    age = dt.timedelta(seconds=max(0, round(time.time() - time_ms / 1000)))
    return f"{format_time(time_ms)}, {age} ago"


@app.command(name="list")
def list_moments(
    url: Url = "",
    key: Key = "",
    output: OutputOption = Output.table,
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = STORE_TIMEOUT_S,
) -> None:
    """List the time ranges that can be restored.

    A damaged or missing manifest ends the list, and the command exits with 8.
    """
    repository = open_backup(url, key, brokers, timeout_s)
    with exit_on_backup_error(repository):
        found, damage = asyncio.run(list_restorable_ranges(repository))
    if output is not Output.table:
        write_json([each._asdict() for each in found], output)
    elif not found and damage is None:
        print_lines("streambus backup: no complete restore point yet", err=True)
    else:
        for each in found:
            saved = f"{format_size(each.saved_bytes):>14} saved"
            defect = "" if each.is_exact else _INEXACT
            print_lines(
                f"{format_time(each.first_ms)}  to  {format_time(each.last_ms)}  {saved}{defect}"
            )
    if damage is not None:
        _fail(f"{damage}; later restore points cannot be restored", EXIT_CHECK_FAILED)


@app.command(name="verify")
def verify_backup(
    url: Url = "",
    sample: Annotated[
        float,
        typer.Option(metavar="PERCENT", min=0.01, max=100, help="Fraction of objects to verify."),
    ] = 100.0,
    key: Key = "",
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = STORE_TIMEOUT_S,
) -> None:
    """Read the backup, and check every byte; exits with 8 if something is damaged or missing."""
    repository = open_backup(url, key, brokers, timeout_s)
    saved_ms, chance = -1, random.SystemRandom()
    if not url:
        with open_admin(brokers, timeout_s) as admin:
            current = admin.backup_status()
        if current.url == repository.url:
            saved_ms = current.partial_ms or current.last_ms or -1
    with exit_on_backup_error(repository):
        found = asyncio.run(verify(repository, sample / 100, chance, lambda _: None, saved_ms))
    if found.problems:
        with exit_on_backup_error(repository):  # an outage or expired credentials are no damage
            unrecorded = asyncio.run(record_damage(repository.create, found.damaged))
            for problem in (*found.problems, *unrecorded):
                print_lines(f"streambus backup: {problem}", err=True)
        raise typer.Exit(EXIT_CHECK_FAILED)
    if found.has_unlisted_uploads:
        print_lines(
            f"streambus backup: warning: the backup ends at {format_time(found.last_ms)}, but holds"
            " later uploads; the newest manifests are lost, or could not be written",
            err=True,
        )
    if found.history_records:
        lacking = f"{found.history_records} older records are not yet copied"
        print_lines(f"streambus backup: warning: {lacking}; keep any previous backup", err=True)
    print_lines(f"{found.objects} objects, {format_size(found.size_bytes)}: all intact")


@app.command()
def key(
    file: Annotated[
        str,
        typer.Argument(parser=options.optional_path, metavar="FILE", help="Key file to create."),
    ],
) -> None:
    """Create a key for encrypted backups or tiered storage.

    Configure the key on every broker (`backup_key = FILE` or `tier_key = FILE`), and keep a copy
    elsewhere: the objects cannot be read without it.
    """
    try:
        number = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        _fail(f"{file} exists; nothing was changed", EXIT_EXISTS)
    with open(number, "w", encoding="ascii") as written:
        written.write(os.urandom(32).hex() + "\n")
    setting = f"backup_key = {file} (or tier_key, for tiered storage)"
    print_lines(f"{file}: start every broker with {setting}, and keep a copy elsewhere")


# --- shared with `streambus restore` -----------------------------------------------------------


def open_backup(url: str, key_file: str, brokers: str, timeout_s: float) -> Repository:
    """Open the backup at a URL, or the cluster's own backup if no URL is given.

    Raises:
        typer.Exit: The backup cannot be opened.
    """
    is_given = bool(url)
    if not is_given:
        with open_admin(brokers, timeout_s) as admin:
            url = admin.backup_status().url
        if not url:
            _fail("this cluster has no backup: pass a backup URL")
    try:
        if is_given:
            check_unambiguous(expand_url(url))
        return opener(key_file, partial(open_store, timeout_s=timeout_s))(expand_url(url))
    except BrokerError as error:
        _fail(str(error))


@contextmanager
def exit_on_backup_error(repository: Repository) -> Iterator[None]:
    """Catch errors from reading the backup, and print each as a one-line message.

    Raises:
        typer.Exit: The backup cannot be read.
    """
    try:
        if asyncio.run(repository.owner()) is None:
            _fail(f"{repository.url} holds no backup")
        yield
    except BrokerError as error:
        _fail(str(error))
    except OSError as error:
        _fail(str(repository.wrap_error(error)))


def format_time(time_ms: int | None) -> str:
    """Format a time in the form that `--at` accepts."""
    if time_ms is None:
        return "-"
    moment = dt.datetime.fromtimestamp(time_ms / 1000).astimezone()
    return moment.isoformat(sep=" ", timespec="milliseconds")


def open_admin(brokers: str, timeout_s: float) -> Admin:
    """Create an admin client with the chosen profile."""
    return Admin(brokers, security=Security.chosen(), request_timeout_ms=timeout_s * 1000)


def expand_url(url: str) -> str:
    """Make a path that starts with ``~`` or ``.`` absolute.

    Any other text is returned unchanged, because it may name a bucket.
    """
    return os.path.abspath(options.path(url)) if url.startswith(("~", ".")) else url


def _parse_quantity(name: str, text: str, option: str) -> int | None:
    """Parse a duration or a size with its unit; None for an empty string."""
    if not text:
        return None
    try:
        return int(parse_setting(_Quantities, name, text))
    except SettingError as error:
        problem = f"{text!r} {error.problem}; {error.remedy}"
        raise typer.BadParameter(problem, param_hint=option) from error


def _fail(problem: str, code: int = EXIT_FAILED) -> NoReturn:
    print_lines(f"streambus backup: {problem}", err=True)
    raise typer.Exit(code)
