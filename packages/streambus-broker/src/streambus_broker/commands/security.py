"""``streambus security``: certificates for brokers and their clients."""

from __future__ import annotations

import datetime as dt
import shutil
import socket
import time
from pathlib import Path  # noqa: TC003 - typer reads the annotations
from typing import TYPE_CHECKING, Annotated
from urllib.parse import quote

import typer

from streambus_broker.commands.certificates import (
    SERVERS,
    Brokers,
    Config,
    DataDir,
    IsUser,
    Profile,
    TimeoutS,
    bootstrap_ca,
    fail,
    locate,
    renew,
    revoke,
    rotate,
    token,
)
from streambus_broker.commands.output import Output, OutputOption, write_json
from streambus_broker.config.addresses import OFF, is_wildcard_address, parse_voters, split_address
from streambus_broker.config.listeners import parse_listeners
from streambus_broker.errors import BrokerError
from streambus_broker.security.principal import (
    BROKER,
    USER,
    USER_NAME_RULE,
    is_valid_user_name,
    parse_owner,
)
from streambus_client import Security
from streambus_client.errors import ClientError
from streambus_client.inputs import options
from streambus_client.runtime.paths import exists
from streambus_client.runtime.terminal import print_lines, write_data

if TYPE_CHECKING:
    from streambus_broker.config.loader import ResolvedSettings
    from streambus_broker.security.authority import Authority

EXIT_FAILED, EXIT_USAGE, EXIT_EXISTS, EXIT_CHECK_FAILED = 1, 2, 6, 8
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
_STAGING_FOLDER = ".streambus-init-draft"
"""The staging folder's name. `init` deletes any such folder, so the name must be unusual."""
_FILE_NAME_BYTES_MAX = 255
_OWN_PROFILE = ".own-profile"
"""A file in the staging folder with a copy of the client certificate that `init` issued.

The copy identifies the client profile that `init` wrote. Comparing CA certificates would not be
enough, because other profiles may use the same CA.
"""

app = typer.Typer(no_args_is_help=True, help="Manage TLS certificates.")


@app.command()
def init(
    data_dir: DataDir = None,
    brokers: Annotated[
        str,
        typer.Option(
            metavar="ID@HOST:PORT,...", help="The initial brokers; list the local broker first."
        ),
    ] = "",
    profile: Profile = "default",
    ca_cert: Annotated[
        Path | None,
        typer.Option(
            parser=options.path,
            metavar="FILE",
            help="Certificate of an existing CA that signs for no other cluster. [a new CA]",
        ),
    ] = None,
    ca_key: Annotated[
        Path | None,
        typer.Option(parser=options.path, metavar="FILE", help="Private key of the existing CA."),
    ] = None,
    config: Config = None,
) -> None:
    """Create the CA and TLS certificates of a cluster; run once, on the first machine.

    The folder 'security' in the data directory gets a CA and the broker's certificate. The
    administrator's certificate becomes this user's client profile, which `streambus` uses from then
    on. Each further broker gets a subfolder, to be moved to its machine.
    """
    data_dir, folder, settings = locate(data_dir, config, needed=None)
    staging = folder.parent / _STAGING_FOLDER
    profile_folder = Security.folder_of(profile)
    if exists(folder) or (exists(profile_folder) and not _is_left_over(profile_folder, staging)):
        fail(
            f"{folder if exists(folder) else profile_folder} exists; nothing was changed",
            EXIT_EXISTS,
        )
    try:
        own = {int(settings.text("node_id")): (",".join(_own_hosts(settings)), 0)}
        addresses = parse_voters(brokers) if brokers else own
    except ValueError as exc:
        fail(f"--brokers {exc}", EXIT_USAGE)
    from streambus_broker.security.authority import AuthorityError, sync_folder, write_files

    try:
        authority = bootstrap_ca(ca_cert, ca_key)
        authority.check_valid()
    except AuthorityError as exc:
        fail(str(exc), EXIT_USAGE)
    # The staging folder is renamed last, so an interrupted command can be rerun. Delete that
    # command's client profile first, while the old staging folder still identifies the profile.
    for name in ("client.key", "ca.crt", "client.crt"):  # the last one identifies the profile
        (profile_folder / name).unlink(missing_ok=True)
    shutil.rmtree(staging, ignore_errors=True)
    for each in (folder.parent, staging):  # implicitly created parents would be world-readable
        each.mkdir(mode=0o700, parents=True, exist_ok=True)
    first, *others = addresses
    for node_id in others:
        _write_broker(authority, staging / f"broker-{node_id}", node_id, addresses[node_id][0])
    write_files(staging, authority.files())
    _write_broker(authority, staging, first, addresses[first][0])
    sync_folder(folder.parent)
    written = profile_folder.resolve()
    if written.is_relative_to(folder.resolve()):  # stage the profile with the other files
        written = staging / written.relative_to(folder.resolve())
    admin = _user_files(authority, "admin")
    write_files(staging, {_OWN_PROFILE: admin["client.crt"]})
    write_files(written, admin)
    sync_folder(written.parent)
    staging.rename(folder)
    sync_folder(folder.parent)
    (folder / _OWN_PROFILE).unlink()
    for node_id in others:
        print_lines(
            f"broker {node_id}: move {folder}/broker-{node_id} to its machine, and pass it "
            "there with --security"
        )
    flag = f"--data-dir {data_dir}" if folder == data_dir / "security" else f"--security {folder}"
    print_lines(f"broker {first}: `streambus serve {flag}` uses TLS from now on")
    condition = "" if profile == "default" else f" with STREAMBUS_PROFILE={profile}"
    print_lines(f"client profile {profile!r}: {profile_folder}; `streambus` uses it{condition}")
    print_lines(f"keep {folder}/ca.key safe: it can sign any certificate")
    if ca_cert:
        print_lines(
            "use one CA for each cluster: clusters with the same CA accept each other's"
            " certificates, including those of admin and the brokers"
        )
    for name in authority.other_trusted_names:
        print_lines(
            f"warning: brokers also trust {name!r}, which is in {ca_cert}, so it can certify admin;"
            " unless it signs for this cluster, remove it from each broker's ca.crt"
        )


@app.command()
def issue(
    name: Annotated[
        str,
        typer.Argument(
            metavar="USER|ID@HOST", help="A user, or a broker and its comma-separated hosts."
        ),
    ],
    data_dir: DataDir = None,
    to: Annotated[
        Path | None,
        typer.Option(
            parser=options.path, metavar="FOLDER", help="Output folder. [a new subfolder]"
        ),
    ] = None,
    is_user: IsUser = False,
    config: Config = None,
) -> None:
    """Issue a new or replacement certificate for a user or broker.

    A running broker reloads changed files within ten seconds.
    """
    from streambus_broker.security.authority import Authority, write_files

    folder = locate(data_dir, config).folder
    kind, number, host = parse_owner(name, is_user=is_user)
    is_broker, (local, at, domain) = kind == BROKER, name.partition("@")
    is_clear = all(host.split(",")) if is_broker else is_user or not at or (local and "." in domain)
    if not (is_clear and is_valid_user_name(number)):
        advice = USER_NAME_RULE if is_clear else "pass --user for a user"
        fail(f"{name!r} is neither a user's name nor ID@HOST: {advice}", EXIT_USAGE)
    try:
        authority = Authority.load(folder)
        authority.check_valid()
    except (BrokerError, OSError) as exc:
        fail(str(exc), EXIT_FAILED)
    target = to or folder / f"{kind}-{quote(number, safe='@=,')}"
    if len(target.name) > _FILE_NAME_BYTES_MAX:
        fail("the name is too long for a folder: choose one with --to", EXIT_USAGE)
    time.sleep(1 - time.time() % 1)  # a revocation covers the whole second in which it was made
    if is_broker:
        _write_broker(authority, target, int(number), host)
    else:
        write_files(target, _user_files(authority, number))
    write_data(f"{target}\n")


@app.command()
def check(
    data_dir: DataDir = None,
    profile: Profile = "default",
    output: OutputOption = Output.table,
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = 1.5,
    config: Config = None,
) -> None:
    """Find security gaps: on this machine, and in the cluster if it runs.

    Checks certificates, keys and files. Reports brokers that admit anonymous clients, and users
    with unusually broad permissions. Exits with 8 if something is wrong.
    """
    from streambus_broker.commands.security_check import check_cluster
    from streambus_broker.security.local_check import check_data, check_folder, check_password

    data_dir, certificates, _ = locate(data_dir, config, needed="ca.crt")
    folders = [each for each in (certificates, Security.folder_of(profile)) if exists(each)]
    if not folders:
        fail(f"{data_dir} has no certificates; `streambus security init` creates them", EXIT_FAILED)
    now = dt.datetime.now(dt.UTC)
    can_renew = exists(certificates / "ca.key")
    found = [each for one in folders for each in check_folder(one, now, can_renew=can_renew)]
    found += [*check_data(data_dir), *check_password(Security.folder_of(profile))]
    try:
        found += check_cluster(brokers, Security.from_profile(profile), timeout_s)
    except ClientError as error:
        print_lines(f"streambus security: the cluster was not checked: {error}", err=True)
    if output is not Output.table:
        write_json([each._asdict() for each in found], output)
    else:
        for each in found:
            print_lines(f"{each.owner:28}  {each.ends:10}  {each.file}  {each.problem or 'ok'}")
    if any(each.problem for each in found):
        raise typer.Exit(EXIT_CHECK_FAILED)


app.command()(renew)
app.command()(revoke)
app.command()(token)
app.command()(rotate)


def _own_hosts(settings: ResolvedSettings) -> list[str]:
    """Return the names by which clients reach the local broker."""
    addresses = [
        settings.text("advertise") or settings.text("listen"),
        settings.text("kafka_advertise") or settings.text("kafka_listen"),
    ]
    named = parse_listeners(settings.text("listeners"))
    addresses += (named | parse_listeners(settings.text("advertised_listeners"))).values()
    hosts = [split_address(each)[0] for each in addresses if each not in ("", OFF)]
    others = [each for each in hosts if each not in _LOCAL_HOSTS and not is_wildcard_address(each)]
    return [socket.gethostname(), *others]


def _is_left_over(profile_folder: Path, staging: Path) -> bool:
    """Whether the client profile in ``profile_folder`` is a leftover of an interrupted `init`.

    ``staging`` is the staging folder that the interrupted command left behind.
    """
    from streambus_broker.security.authority import finish_writing

    try:
        finish_writing(profile_folder)
        if all(each.suffix == ".new" for each in profile_folder.iterdir()):
            return True
        return (profile_folder / "client.crt").read_bytes() == (staging / _OWN_PROFILE).read_bytes()
    except OSError:
        return False


def _write_broker(authority: Authority, folder: Path, node_id: int, hosts: str) -> None:
    from streambus_broker.security.authority import write_files

    pair = authority.issue(BROKER, str(node_id), (*_LOCAL_HOSTS, *hosts.split(",")))
    files = {"ca.crt": authority.trusted, "broker.key": pair.key}
    write_files(folder, files | {"broker.crt": pair.certificate})


def _user_files(authority: Authority, name: str) -> dict[str, bytes]:
    pair = authority.issue(USER, name)
    files = {"ca.crt": authority.trusted_by_clients(), "client.key": pair.key}
    return files | {"client.crt": pair.certificate}
