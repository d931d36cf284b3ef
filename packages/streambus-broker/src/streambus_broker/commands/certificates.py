"""``streambus security renew``, ``revoke`` and ``rotate``: the certificate lifecycle."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple, NoReturn

import typer

from streambus_broker.commands.local_broker import container_command, settings_of_command
from streambus_broker.config.processes import split_node_id
from streambus_broker.errors import BrokerError
from streambus_broker.security.principal import BROKER, parse_owner
from streambus_client import Admin, Security
from streambus_client.errors import ClientError, NotAllowedError, UnsupportedByBrokerError
from streambus_client.inputs import options
from streambus_client.inputs.paths import expand_path
from streambus_client.runtime.paths import exists
from streambus_client.runtime.terminal import print_lines, write_data

if TYPE_CHECKING:
    from streambus_broker.config.loader import ResolvedSettings
    from streambus_broker.security.authority import Authority

EXIT_FAILED, EXIT_USAGE = 1, 2
SERVERS = "127.0.0.1:9092"
_FORMER_DATA_DIR = Path("streambus-data")

DataDir = Annotated[
    Path | None,
    typer.Option(
        "--data-dir",
        parser=options.path,
        metavar="FOLDER",
        help="The local broker's data directory. [the data_dir setting]",
    ),
]
Config = Annotated[
    Path | None,
    typer.Option(
        "--config", parser=options.path, metavar="FILE", help="The local broker's settings file."
    ),
]
Profile = Annotated[
    str, typer.Option("--profile", metavar="NAME", help="Name of the local client profile.")
]
Brokers = Annotated[
    str,
    typer.Option(
        *("--brokers", "-b"),
        envvar="STREAMBUS_BROKERS",
        metavar="HOST:PORT,...",
        help="Bootstrap servers.",
    ),
]
TimeoutS = Annotated[
    float,
    typer.Option(
        "--timeout",
        parser=options.seconds(0.1),
        metavar="SECONDS",
        help="Request timeout.",
    ),
]
IsUser = Annotated[
    bool, typer.Option("--user", help="The name is a user's, though it looks like ID@HOST.")
]
TIMEOUT_S = 30.0


class LocalBroker(NamedTuple):
    """The data directory, the certificate folder and the other settings of the local broker."""

    data_dir: Path
    folder: Path
    settings: ResolvedSettings


def locate(
    data_dir: Path | None, config: Path | None, needed: str | None = "ca.key"
) -> LocalBroker:
    """Find the folders as ``serve`` does. An explicit ``data_dir`` also holds the certificates.

    Releases up to 0.8.0 ignored the settings. So without either flag, their default directory
    counts if only it has the ``needed`` file.

    Raises:
        typer.Exit: The settings file, or the setting of one of the folders, is invalid.
    """
    command = ["serve"] if config or data_dir else container_command()
    command += [f"--config={config}"] if config else []
    command += [f"--data-dir={data_dir}"] if data_dir else []
    settings = settings_of_command(command, os.environ)
    for problem in settings.problems:
        is_needed = data_dir is None and problem.key in ("data_dir", "security")
        if is_needed or problem.source.startswith("file "):
            fail(f"wrong configuration: {problem}", EXIT_USAGE)
    directory = data_dir or Path(expand_path(settings.text("data_dir")))
    served = Path(expand_path(settings.text("security") or directory / "security"))
    if needed and not (config or data_dir) and _is_only_in_former_folder(needed, served):
        directory = data_dir = _FORMER_DATA_DIR
    folder = data_dir / "security" if data_dir else served
    if folder.resolve() != served.resolve():
        source = settings.sources.get("security") or settings.sources["data_dir"]
        print_lines(f"warning: `serve` uses {served} ({source}), and not {folder}", err=True)
    return LocalBroker(directory, folder, settings)


def _is_only_in_former_folder(name: str, served: Path) -> bool:
    with suppress(OSError):  # a folder that may not be read may well have the file
        return exists(_FORMER_DATA_DIR / "security" / name) and not exists(served / name)
    return False


def bootstrap_ca(certificate: Path | None, key: Path | None) -> Authority:
    """Create a new CA, or load an existing one; brokers will not trust the CAs above it.

    Raises:
        AuthorityError: Only one of the two files is given, or they are not a CA's certificate and
            key.
    """
    from streambus_broker.security.authority import Authority, AuthorityError, read_authority

    if certificate is None and key is None:
        return Authority.create()
    if certificate is None or key is None:
        raise AuthorityError("--ca-cert and --ca-key must be used together")
    return read_authority(certificate, key).without_trust_in_chain()


def renew(data_dir: DataDir = None, profile: Profile = "default", config: Config = None) -> None:
    """Renew this machine's certificates; needs the CA private key.

    Brokers renew their certificates automatically. Use this command for your client profile, or if
    all of a cluster's certificates have expired. No broker has to be running.
    """
    from streambus_broker.security.authority import Authority
    from streambus_broker.security.renewal import client_warning, renew_folder

    folder = locate(data_dir, config).folder
    try:
        authority = Authority.load(folder)
        warning = client_warning(authority, Security.folder_of(profile))
        for each in (folder, Security.folder_of(profile)):
            for owner in renew_folder(authority, each):
                print_lines(f"{owner}: {each}")
    except (BrokerError, OSError) as exc:
        fail(str(exc))
    if warning:
        print_lines(warning, err=True)


def rotate(
    data_dir: DataDir = None,
    drop: Annotated[bool, typer.Option("--drop", help="Stop trusting the old CAs.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="With --drop, skip checking the brokers' certificates.")
    ] = False,
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = TIMEOUT_S,
    config: Config = None,
) -> None:
    """Switch to a new certificate authority, without a restart or lost connections.

    The old CA stays trusted until `--drop`. By then every user needs a new certificate. Brokers
    renew automatically within ten minutes; `--drop` is refused while any broker has an old
    certificate. An external CA is never rotated.
    """
    from streambus_broker.security.authority import Authority
    from streambus_broker.security.renewal import renew_folder

    folder = locate(data_dir, config).folder
    try:
        former = Authority.load(folder)
        if former.has_predecessor and not drop:  # a chain links to one previous CA only
            fail(
                "nothing was changed: the last rotation is not finished, and another one would cut"
                " off all clients that use the old CA's files; run `streambus"
                " security rotate --drop`"
                " first"
            )
        authority = former.without_predecessors() if drop else former.create_successor()
        if drop and not force:
            _check_renewed(authority, brokers, timeout_s)
        renew_folder(authority, folder, is_new=True)
    except (BrokerError, ClientError, OSError) as exc:
        fail(str(exc))
    what = (
        "is now the only trusted CA" if drop else "signs from now on; the old CA is still trusted"
    )
    print_lines(f"the new CA {what}")
    if drop:
        print_lines("keep this broker running: the others fetch the change from it within 30 s")
    else:
        print_lines(
            "renew all user certificates before `rotate --drop`; brokers renew within ten minutes"
        )


def _check_renewed(authority: Authority, servers: str, timeout_s: float) -> None:
    """Check that every broker presents a certificate that is valid without the old CAs.

    Raises:
        typer.Exit: A broker has an old certificate or does not respond, and would be cut off.
        ClientError: No broker is reachable.
    """
    from streambus_broker.security.broker_certificates import is_accepted

    with Admin(servers, security=Security.chosen(), request_timeout_ms=timeout_s * 1000) as admin:
        known = admin.describe_cluster().members  # also the brokers that are down
    not_renewed = []
    for each in known:
        try:
            if not is_accepted(authority, each.host, each.port):
                not_renewed.append(str(each.node_id))
        except OSError as exc:
            fail(
                f"nothing was changed: broker {each.node_id} does not respond ({exc}), and may be"
                " cut off; start it, or use --force and `streambus security issue` for it"
            )
    if not_renewed:
        fail(_not_renewed_problem(not_renewed))


def _not_renewed_problem(node_ids: list[str]) -> str:
    noun, verb = ("broker", "has") if len(node_ids) == 1 else ("brokers", "have")
    return (
        f"nothing was changed: {noun} {', '.join(node_ids)} still {verb} a certificate from the old"
        " CA, and would be cut off; each broker renews its certificate within ten minutes. If this"
        " listener presents server_certificate, pass the inter-broker listener with -b"
    )


def token(
    numbers: Annotated[
        str, typer.Argument(metavar="ID,...", help="Node IDs of the new brokers, such as 2,3.")
    ],
    minutes: Annotated[int, typer.Option(min=1, help="Minutes until the token expires.")] = 30,
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = TIMEOUT_S,
) -> None:
    """Create a join token, which each new broker can exchange once for a certificate.

    Pass the token as a file: `streambus serve --join HOST:PORT --token FILE`. If the output is
    redirected to a file, that file is made readable by its owner only.
    """
    try:
        node_ids = [int(each) for each in numbers.split(",")]
    except ValueError as exc:
        raise typer.BadParameter(f"{numbers!r} is not a list of node IDs", param_hint="ID") from exc
    try:
        with Admin(
            brokers, security=Security.from_profile(), request_timeout_ms=timeout_s * 1000
        ) as admin:
            join_token = admin.new_join_token(node_ids, lasts_s=minutes * 60)
    except ClientError as exc:
        fail(str(exc))
    with suppress(OSError):  # the output has no descriptor, or is another user's file
        if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            os.chmod(sys.stdout.fileno(), 0o600)
    write_data(f"{join_token}\n")


def revoke(
    owner: Annotated[
        str,
        typer.Argument(
            metavar="USER|ID@", help="A user name, or a node id followed by @, such as 3@."
        ),
    ],
    brokers: Brokers = SERVERS,
    timeout_s: TimeoutS = TIMEOUT_S,
    is_user: IsUser = False,
) -> None:
    """Revoke all current certificates of a user or broker, and close its connections.

    Certificates issued later with `streambus security issue` are valid.
    """
    from streambus_broker.controller.acls import USER_PREFIX
    from streambus_broker.controller.grants import ADMIN

    kind, name, hosts = parse_owner(owner, is_user=is_user)
    try:
        with Admin(
            brokers, security=Security.from_profile(), request_timeout_ms=timeout_s * 1000
        ) as admin:
            users = {each.name: each for each in admin.list_users()}
            known = {ADMIN, *users}
            with suppress(NotAllowedError, UnsupportedByBrokerError):
                known.update(x.principal.removeprefix(USER_PREFIX) for x in admin.alter_acls())
            if kind != BROKER:
                is_known = name in known
            elif hosts and owner in known:
                advice = f"pass --user for the user, or write {name}@ for the broker"
                fail(f"nothing was revoked: {owner} is also a user's name; {advice}", EXIT_USAGE)
            else:
                members = admin.describe_cluster().members
                is_known = name in {str(split_node_id(each.node_id)[0]) for each in members}
            admin.revoke_certificates(name, "broker" if kind == BROKER else "user")
    except ClientError as exc:
        fail(str(exc))
    print_lines(f"revoked all certificates issued to {owner} so far")
    if not is_known:  # no error, because the cluster has no list of the issued certificates
        having = "a certificate of its own" if kind == BROKER else "a password, grant or ACL"
        problem = (
            f"the cluster has no {kind} {name} with {having}, so this may have matched nothing"
        )
        print_lines(f"warning: {problem}; check the name", err=True)
    if kind == BROKER or name == ADMIN:
        return
    if name in users and users[name].has_password:
        print_lines(
            f"the password of {name} stays valid; `streambus user remove` ends it", err=True
        )
    tokens = f"any OAuth tokens of {name} stay valid; `streambus user remove` revokes them"
    print_lines(tokens, err=True)


def fail(problem: str, code: int = EXIT_FAILED) -> NoReturn:
    """Print a problem, and exit."""
    print_lines(f"streambus security: {problem}", err=True)
    raise typer.Exit(code)
