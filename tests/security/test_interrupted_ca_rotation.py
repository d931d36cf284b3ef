"""A kill during ``security rotate`` or ``init`` left files that no command could use or repair."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest
import typer

from streambus_broker.commands.certificates import rotate
from streambus_broker.commands.security import init
from streambus_broker.security.authority import Authority, write_files
from streambus_broker.security.credentials import Credentials
from streambus_broker.security.loader import load_credentials
from tests.broker.conftest import config_for
from tests.broker.security.test_certificates import profile_in
from tests.support.slices import full_only

if TYPE_CHECKING:
    from pathlib import Path

VOTERS = "1@127.0.0.1:9092,2@127.0.0.1:9093"
WATCHED = """
import shutil, sys
from pathlib import Path
from streambus_broker.commands.certificates import rotate
from streambus_broker.commands.security import init

machine, states = map(Path, sys.argv[1:3])
data, profile, copying = machine / "data", str(machine / "profile"), []

def copy(event, facts):
    is_step = event in ("open", "os.rename", "os.remove", "os.mkdir", "os.rmdir")
    if is_step and not copying and str(facts[0]).startswith(str(machine)):
        copying.append(event)
        shutil.copytree(machine, states / str(len(list(states.iterdir()))))
        copying.clear()

sys.addaudithook(copy)
exec(sys.argv[3])
"""


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    (tmp_path / "machine").mkdir()
    return tmp_path / "machine"


def kills_of(command: str, machine: Path) -> list[Path]:
    """Run a command; return a copy of the machine from before each of its file operations."""
    states = machine.with_name("states")
    states.mkdir()
    subprocess.run(
        [sys.executable, "-c", WATCHED, machine, states, command], timeout=60, check=True
    )
    found = {  # one copy for each set of names
        frozenset(each.relative_to(state) for each in state.rglob("*")): state
        for state in sorted(states.iterdir(), key=lambda each: -int(each.name))
    }
    assert len(found) > 5
    return list(found.values())


def check_whole(machine: Path, authorities: int) -> None:
    """The authority has its key, and has signed the broker's certificate."""
    folder = machine / "data" / "security"
    authority = Authority.load(folder)
    assert authority.trusted.count(b"BEGIN CERTIFICATE") == authorities
    (folder / "ca.crt").write_bytes(authority.without_predecessors().trusted)
    Credentials(str(folder), 1)


@pytest.mark.parametrize("starts_first", [pytest.param(False, marks=full_only), True])
def test_a_rotation_can_be_repeated(machine: Path, starts_first: bool) -> None:
    init(machine / "data", profile=str(machine / "profile"))
    for left in kills_of("rotate(data)", machine):
        if starts_first:
            assert load_credentials(config_for(left / "data")) is not None
        with suppress(typer.Exit):  # the killed rotation counts already
            rotate(left / "data")
        check_whole(left, 2)


@pytest.mark.parametrize("starts_first", [False, pytest.param(True, marks=full_only)])
def test_a_drop_can_be_repeated(machine: Path, starts_first: bool) -> None:
    init(machine / "data", profile=str(machine / "profile"))
    rotate(machine / "data")
    for left in kills_of("rotate(data, drop=True, force=True)", machine):
        if starts_first:
            assert load_credentials(config_for(left / "data")) is not None
        rotate(left / "data", drop=True, force=True)
        check_whole(left, 1)


def test_init_can_be_repeated(machine: Path) -> None:
    for left in kills_of(f"init(data, {VOTERS!r}, profile)", machine):
        with suppress(typer.Exit):  # the killed command had finished its work
            init(left / "data", VOTERS, str(left / "profile"))
        folder = left / "data" / "security"
        check_whole(left, 1)
        Credentials(str(folder / "broker-2"), 2)
        profile_in(left / "profile").context()
        for each in (left / "profile", folder / "broker-2"):
            assert (each / "ca.crt").read_bytes() == (folder / "ca.crt").read_bytes()
        assert [each.name for each in (left / "data").iterdir()] == ["security"]


def test_a_repeated_init_keeps_the_profile_of_another_cluster(machine: Path) -> None:
    states = kills_of("init(data, profile=profile)", machine)
    left = next(each for each in states if list(each.glob("data/*draft/ca.crt")))
    init(left / "other", profile=str(left / "theirs"))
    key = (left / "theirs" / "client.key").read_bytes()
    with pytest.raises(typer.Exit):
        init(left / "data", profile=str(left / "theirs"))
    assert (left / "theirs" / "client.key").read_bytes() == key


def test_a_repeated_init_keeps_another_profile_of_its_ca(machine: Path) -> None:
    """Every profile under a company's authority passed for that of the killed command."""
    company = machine.with_name("company")
    write_files(company, Authority.create().files())
    certificate, key = company / "ca.crt", company / "ca.key"
    theirs = company / "theirs"
    init(company / "other", "", str(theirs), certificate, key)
    before = (theirs / "client.key").read_bytes()
    command = f"init(data, '', profile, Path({str(certificate)!r}), Path({str(key)!r}))"
    for left in kills_of(command, machine):
        with pytest.raises(typer.Exit):
            init(left / "data", "", str(theirs), certificate, key)
    assert (theirs / "client.key").read_bytes() == before


def test_a_repeated_init_can_be_repeated(machine: Path) -> None:
    """It is killed while it deletes the profile of the first command."""
    init(machine / "data", profile=str(machine / "profile"))
    draft = (machine / "data" / "security").rename(machine / "data" / ".streambus-init-draft")
    (draft / ".own-profile").write_bytes((machine / "profile" / "client.crt").read_bytes())
    for left in kills_of("init(data, profile=profile)", machine):
        with suppress(typer.Exit):  # the killed command had finished its work
            init(left / "data", profile=str(left / "profile"))
        check_whole(left, 1)
        profile_in(left / "profile").context()


def test_init_deletes_no_folder_of_the_user(machine: Path) -> None:
    """The draft had the name `security.new`, which an operator may choose, too."""
    init(machine / "data", profile=str(machine / "profile"))
    (machine / "data" / "security").rename(machine / "data" / "security.new")
    keys = {each: each.read_bytes() for each in machine.rglob("*.key")}
    with pytest.raises(typer.Exit):
        init(machine / "data", profile=str(machine / "profile"))
    init(machine / "data", profile=str(machine / "another"))
    assert {each: each.read_bytes() for each in keys} == keys


@pytest.mark.parametrize("place", ["security", "security/admin"])
def test_init_puts_a_profile_inside_the_security_folder(machine: Path, place: str) -> None:
    """The profile took the name that the draft was to get."""
    init(machine / "data", profile=str(machine / "data" / place))
    check_whole(machine, 1)
    profile_in(machine / "data" / place).context()
