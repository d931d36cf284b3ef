"""``streambus user``: manage users and their passwords."""

import getpass
import os
from pathlib import Path
from typing import Annotated

import typer

from streambus_client import Security
from streambus_client._admin.users import new_password
from streambus_client._cli._admin import open_admin
from streambus_client._cli._options import (
    DEFAULT_BROKERS,
    Brokers,
    Output,
    OutputOption,
    Yes,
    confirm,
)
from streambus_client._cli._output import write_rows
from streambus_client._cli._profile import profile
from streambus_client._security import AUTHORITY, PASSWORD, USER
from streambus_client.inputs import options
from streambus_client.inputs.options import require_terminal
from streambus_client.inputs.pem import read_pem
from streambus_client.inputs.text import read_secret
from streambus_client.runtime.paths import exists
from streambus_client.runtime.terminal import print_lines, write_data

_TIMEOUT_S = 30.0

app = typer.Typer(no_args_is_help=True, help="Manage users and their passwords.")

Name = Annotated[
    str, typer.Argument(metavar="USER", help="User name, such as app or a@example.com")
]
PasswordFile = Annotated[
    str,
    typer.Option(metavar="FILE", help="Read the password from this file; - is stdin."),
]
Ask = Annotated[bool, typer.Option("--ask", help="Prompt for the password.")]
Folder = Annotated[
    str,
    typer.Option(
        "--profile", metavar="NAME|FOLDER", help="Write a client profile, and show no password."
    ),
]


@app.command()
def add(
    user: Name,
    password_file: PasswordFile = "",
    ask: Ask = False,
    to: Folder = "",
    brokers: Brokers = DEFAULT_BROKERS,
) -> None:
    """Add a user; by default a password is generated, and printed once.

    A new user has no permissions: see `streambus grant`.
    """
    password = _password(user, password_file, ask)
    folder = _folder(user, to)
    with open_admin(brokers, _TIMEOUT_S) as admin:
        admin.add_user(user, password)
    _deliver_credentials(user, password, folder, made=not (password_file or ask))


@app.command()
def password(
    user: Name,
    password_file: PasswordFile = "",
    ask: Ask = False,
    to: Folder = "",
    brokers: Brokers = DEFAULT_BROKERS,
) -> None:
    """Change a user's password; sessions that used the old one end at once."""
    secret = _password(user, password_file, ask)
    folder = _folder(user, to)
    with open_admin(brokers, _TIMEOUT_S) as admin:
        admin.change_password(user, secret)
    _deliver_credentials(user, secret, folder, made=not (password_file or ask))


@app.command(name="list")
def list_(output: OutputOption = Output.table, brokers: Brokers = DEFAULT_BROKERS) -> None:
    """List all users who have a password or a grant."""
    with open_admin(brokers, _TIMEOUT_S) as admin:
        rows = [
            {
                "user": each.name,
                "logs_in_by": "password" if each.has_password else "certificate",
                "grants": ", ".join(each.grants),
            }
            for each in admin.list_users()
        ]
    write_rows(rows, output)


@app.command()
def remove(user: Name, yes: Yes = False, brokers: Brokers = DEFAULT_BROKERS) -> None:
    """End a user's password, certificates, tokens, grants and connections immediately."""
    confirm(f"Remove {user}, and close all of this user's connections?", yes=yes)
    with open_admin(brokers, _TIMEOUT_S) as admin:
        admin.remove_user(user)
    if user == "admin":
        print_lines("admin keeps its certificates; `streambus security revoke` ends them", err=True)


def _password(user: str, file: str, ask: bool) -> str:
    """Read the password from a file or a prompt, or generate one."""
    if file and ask:
        raise typer.BadParameter("cannot be combined with --ask", param_hint="--password-file")
    if ask:
        require_terminal("the password", "--password-file instead of --ask")
        found = getpass.getpass(f"Password of {user}: ")
        if found != getpass.getpass("Repeat the password: "):
            raise typer.BadParameter("the passwords do not match", param_hint="--ask")
    elif file:
        with options.usage_errors("--password-file"):
            return read_secret(file)
    else:
        return new_password()
    if not found:
        raise typer.BadParameter("the password is empty", param_hint="--ask")
    return found


def _folder(user: str, name: str) -> Path | None:
    """Resolve a profile's folder, refusing to overwrite another user's profile."""
    if not name:
        return None
    folder = Security.folder_of(name)
    if exists(folder) and (not exists(folder / USER) or read_secret(folder / USER) != user):
        raise typer.BadParameter(
            f"{folder} exists, and is not {user}'s profile", param_hint="--profile"
        )
    return folder


def _deliver_credentials(user: str, password: str, folder: Path | None, *, made: bool) -> None:
    """Write a client profile, or print the generated password."""
    if folder is None:
        if made:
            print_lines(f"password of {user}, shown this once:", err=True)
            write_data(f"{password}\n")
        return
    own = profile()
    files = {USER: user.encode(), PASSWORD: password.encode()}
    if own is not None and isinstance(own.authority, Path):
        files[AUTHORITY] = read_pem(own.authority)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in files.items():
        new = folder / f"{name}.new"
        new.unlink(missing_ok=True)
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
        new.replace(folder / name)
    write_data(f"{folder}\n")
