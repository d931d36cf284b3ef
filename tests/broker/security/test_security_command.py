"""``streambus security``, from nothing, as a new user types it."""

from __future__ import annotations

import datetime as dt
import os
import stat
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from streambus_broker.config.loader import load_config
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.security.credentials import Credentials
from streambus_broker.security.local_check import check_folder
from tests.support.command_line import streambus as run_here

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    home = {"HOME": str(tmp_path / "home"), "XDG_CONFIG_HOME": ""}
    return {name: value for name, value in os.environ.items() if "STREAMBUS" not in name} | home


def streambus(
    environment: dict[str, str], path: Path, *arguments: str, code: int = 0
) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [sys.executable, "-m", "streambus_client", *arguments],
        cwd=path, env=environment, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    return done


def test_after_init_the_same_commands_are_encrypted(
    environment: dict[str, str], tmp_path: Path
) -> None:
    streambus(environment, tmp_path, "security", "init", "--data-dir", "data")
    for secret in (*tmp_path.rglob("*.key"), *tmp_path.rglob("security")):
        assert not stat.S_IMODE(secret.stat().st_mode) & 0o077, secret
    flags = {"data_dir": str(tmp_path / "data"), "listen": "127.0.0.1:0", "http": "off"}
    config = load_config(flags=flags).config
    assert config.security
    with EmbeddedBroker(config) as broker:
        at = ("--brokers", broker.address)
        streambus(environment, tmp_path, *at, "topic", "create", "t")
        assert streambus(environment, tmp_path, *at, "topic", "list").stdout.count("t")
        open_client = environment | {"STREAMBUS_PROFILE": "off"}
        refused = streambus(open_client, tmp_path, *at, "topic", "list", code=4)
        assert "speaks TLS" in refused.stderr


def test_init_keeps_existing_files(environment: dict[str, str], tmp_path: Path) -> None:
    streambus(environment, tmp_path, "security", "init")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.*") if path.is_file()}
    said = streambus(environment, tmp_path, "security", "init", code=6).stderr
    assert "nothing was changed" in said
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*.*") if path.is_file()}


def test_certificates_for_more_brokers_and_users(
    environment: dict[str, str], tmp_path: Path
) -> None:
    voters = "1@127.0.0.1:9092,2@127.0.0.1:9093"
    streambus(environment, tmp_path, "security", "init", "--brokers", voters)
    security = tmp_path / "streambus-data" / "security"
    streambus(environment, tmp_path, "security", "issue", "3@127.0.0.1")
    for node in (2, 3):
        assert Credentials(str(security / f"broker-{node}"), node).principal.name == str(node)
    streambus(environment, tmp_path, "security", "issue", "alice")
    assert (security / "user-alice" / "client.crt").exists()
    streambus(environment, tmp_path, "security", "issue", "../a/b")
    assert (security / "user-..%2Fa%2Fb" / "client.crt").exists()  # a name is never a path
    for wrong in ("a\nb", "x@host", "4@"):
        streambus(environment, tmp_path, "security", "issue", wrong, code=2)


def test_check_names_every_certificate_and_what_is_wrong(
    environment: dict[str, str], tmp_path: Path
) -> None:
    streambus(environment, tmp_path, "security", "check", code=1)
    streambus(environment, tmp_path, "security", "init")
    said = streambus(environment, tmp_path, "security", "check").stdout.splitlines()
    assert len(said) == 4  # authority and broker, and both of the profile
    assert all(line.endswith(" ok") for line in said)
    assert sum(line.startswith("user admin ") for line in said) == 1
    security = tmp_path / "streambus-data" / "security"
    (security / "broker.key").chmod(0o644)
    said = streambus(environment, tmp_path, "security", "check", code=8).stdout.splitlines()
    assert sum("chmod 600" in line for line in said) == 1
    (security / "broker.key").write_bytes((security / "ca.key").read_bytes())
    (security / "broker.key").chmod(0o600)
    assert "does not match" in streambus(environment, tmp_path, "security", "check", code=8).stdout


def test_check_flags_an_insecure_cluster_and_passes_a_secure_one(
    environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", environment["HOME"])
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    data = tmp_path / "data"
    flags = {"data_dir": str(data), "listen": "127.0.0.1:0", "http": "off"}

    def run(*arguments: str, code: int = 0) -> str:
        done = run_here(*arguments, address=broker.address)
        assert done.returncode == code, done
        return done.stdout.decode()

    check = ("security", "check", "--data-dir", str(data))
    assert run_here("security", "init", "--data-dir", str(data)).returncode == 0
    with EmbeddedBroker(load_config(flags=flags).config) as broker:
        assert f"{broker.address}  ok" in run(*check)
        (backup := tmp_path / "backup").mkdir()
        backup.chmod(0o755)
        run("backup", "start", str(backup))
        assert f"chmod o= {backup}" in run(*check, code=8)
        backup.chmod(0o750)
        assert f"{backup}  ok" in run(*check)
        run("backup", "stop")
        (tier := tmp_path / "tier").mkdir()
        tier.chmod(0o755)
        run("tier", "start", str(tier))
        assert f"chmod o= {tier}" in run(*check, code=8)
        run("tier", "stop")
        run("grant", "bob", "write", "*")
        data.chmod(0o755)
        (data / "audit").chmod(0o755)
        said = run(*check, code=8)
        assert "may write to every topic" in said
        assert f"chmod -R go= {data}" in said
        run("grant", "bob", "write", "*", "--remove")
    data.chmod(0o700)
    with EmbeddedBroker(load_config(flags=flags | {"security_optional": True}).config) as broker:
        assert "allows anonymous clients full access" in run(*check, code=8)


def test_check_warns_before_a_certificate_expires(
    environment: dict[str, str], tmp_path: Path
) -> None:
    streambus(environment, tmp_path, "security", "init")
    now = dt.datetime.now(dt.UTC)
    for days, problem in ((0, ""), (66, "expires in 23 days"), (4 * 365, "has expired")):
        at = now + dt.timedelta(days=days)
        found = {each.owner: each.problem for each in check_folder(tmp_path, at)}
        assert found["broker 1"].startswith(problem)
        assert bool(found["broker 1"]) == bool(problem)
