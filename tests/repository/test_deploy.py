"""The units' commands and the image's settings; tests/deploy/test_images.py runs the images."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
import tomllib
from typing import TYPE_CHECKING

import pytest
from cryptography import x509
from typer.testing import CliRunner

from streambus_broker.commands.probe import probe
from streambus_broker.commands.security import app
from streambus_broker.config.loader import load_config
from streambus_client import Security
from streambus_client.errors import InvalidArgumentError
from tests.repository.conftest import ROOT
from tests.repository.test_distributions import run
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from pathlib import Path

DEPLOY = ROOT / "deploy"
CONTAINER = (DEPLOY / "Containerfile").read_text(encoding="utf-8")


def test_settings_are_valid() -> None:
    loaded = load_config(str(DEPLOY / "broker.toml"), {}, {})
    assert loaded.warnings == []


@pytest.mark.parametrize("name", ["streambus.service", "streambus-connect.service"])
def test_unit_is_valid_and_names_a_command_that_exists(name: str, tmp_path: Path) -> None:
    text = (DEPLOY / name).read_text(encoding="utf-8")
    (command,) = re.findall(r"^ExecStart=(.*)$", text, re.MULTILINE)
    program, *words = command.split()
    assert program == "/opt/streambus/bin/streambus"
    shown = run(sys.executable, "-m", "streambus_client", *words, "--help", cwd=tmp_path)
    for option in re.findall(r"--\S+", command):
        assert option in shown
    verify = shutil.which("systemd-analyze")
    if verify is None:
        pytest.skip("systemd-analyze is not installed")
    unit = tmp_path / name
    unit.write_text(text.replace(program, sys.executable), encoding="utf-8")
    done = subprocess.run(
        [verify, "verify", str(unit)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def instructions(name: str) -> list[str]:
    return re.findall(rf"^{name} (.*)$", CONTAINER, re.MULTILINE)


@pytest.mark.parametrize("earlier", [None, "meta/CURRENT", "processes/1/meta", "security/ca.crt"])
def test_a_settings_file_overrides_the_image_but_abandons_no_data(earlier, tmp_path):
    volume, mounted, file = tmp_path / "volume", tmp_path / "mounted", tmp_path / "broker.toml"
    image = dict(
        each.replace("/var/lib/streambus", str(volume)).split("=") for each in instructions("ENV")
    )
    file.write_text(f'data_dir = "{mounted}"\nlisten = "127.0.0.1:19092"\nhttp = "off"\n')
    if earlier:
        (volume / earlier).parent.mkdir(parents=True)
        (volume / earlier).touch()
    config, _, warnings = load_config(str(file), image)
    assert (config.listen, config.advertise, config.http) == ("127.0.0.1:19092", "", "off")
    has_certificates = earlier == "security/ca.crt"
    assert config.data_dir == str(volume if earlier and not has_certificates else mounted)
    assert config.security == (str(volume / "security") if has_certificates else "")
    assert len(warnings) == bool(earlier)
    assert load_config(str(file), image, {"data_dir": str(mounted)}).config.data_dir == str(mounted)
    pinned = {name.replace("FALLBACK_", ""): value for name, value in image.items()}
    insecure = {"insecure": True}
    assert (
        load_config(str(file), image | pinned, insecure)[0] == load_config(None, image, insecure)[0]
    )


@pytest.mark.parametrize("variable", ["STREAMBUS_DATA_DIR", "STREAMBUS_FALLBACK_DATA_DIR"])
def test_security_init_secures_the_directory_that_serve_uses(variable, tmp_path):
    data = tmp_path / "data"
    command = "-m", "streambus_client", "security", "init", "--profile", data / "security/admin"
    run("env", f"{variable}={data}", sys.executable, *command, cwd=tmp_path)
    assert load_config(None, {variable: str(data)}).config.security == str(data / "security")


@pytest.mark.parametrize(
    ("listen", "flags", "advertise"),
    [
        ("[::]:9092", {}, "localhost:9092"),
        ("0.0.0.0:19092", {}, "localhost:19092"),
        ("127.0.0.1:19092", {"listen": "0.0.0.0:9092"}, "localhost:9092"),
        ("0.0.0.0:19092", {"advertise": "bus:1"}, "bus:1"),
    ],
)
def test_the_image_advertises_an_address_for_any_wildcard(listen, flags, advertise, tmp_path):
    image = dict(each.split("=", 1) for each in instructions("ENV") if "DATA_DIR" not in each)
    (file := tmp_path / "broker.toml").write_text(f'listen = "{listen}"\ninsecure = true')
    assert load_config(str(file), image, flags).config.advertise == advertise


@pytest.mark.parametrize("used", ["mounted/meta", "volume/data/CURRENT"])
def test_no_move_into_other_data_is_advised(used, tmp_path):
    for name in ("volume/meta", used):
        (tmp_path / name).mkdir(parents=True)
    (file := tmp_path / "broker.toml").write_text(f'data_dir = "{(tmp_path / used).parent}"')
    image = {"STREAMBUS_FALLBACK_DATA_DIR": str(tmp_path / "volume")}
    assert "do not merge" in load_config(str(file), image).warnings[0]


@pytest.mark.parametrize(("key", "address"), [("data_dir", "advertise"), ("security", "listen")])
def test_every_security_command_follows_the_settings_file(key, address, tmp_path, monkeypatch):
    def security(*words):
        return CliRunner().invoke(app, [*words, "--config", "broker.toml"])

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("STREAMBUS_FALLBACK_DATA_DIR", "volume")
    file = tmp_path / "broker.toml"
    file.write_text(f'{key}x = "chosen"')
    assert security("init").exit_code == 2
    assert os.listdir() == ["broker.toml"]
    file.write_text(f'{key} = "chosen"\nnode_id = 7\n{address} = "bus.example:9092"')
    for words in (["init"], ["issue", "alice"], ["rotate"], ["renew"]):
        assert security(*words).exit_code == 0, words
    folder = load_config("broker.toml", os.environ).config.security
    checked = security("check", "--timeout=0.1", f"--brokers=127.0.0.1:{free_ports(1)[0]}")
    assert re.search(rf"broker.7 .*{folder}/broker.crt", checked.stdout)
    own = x509.load_pem_x509_certificate((tmp_path / folder / "broker.crt").read_bytes())
    names = own.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert x509.DNSName("bus.example") in names
    assert sorted(os.listdir()) == ["broker.toml", "chosen", "config"]


@pytest.mark.parametrize("variable", ["STREAMBUS_DATA_DIR", "STREAMBUS_SECURITY"])
def test_security_commands_keep_the_default_folder_while_only_it_has_a_ca(
    variable, tmp_path, monkeypatch
):
    def security(*words):
        return CliRunner().invoke(app, words)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    assert security("init").exit_code == 0
    monkeypatch.setenv(variable, "chosen")
    for words in (["issue", "alice"], ["rotate"], ["renew"]):
        done = security(*words)
        assert (done.exit_code, "and not streambus-data/security" in done.stderr) == (0, True)
    checked = security("check", "--timeout=0.1", f"--brokers=127.0.0.1:{free_ports(1)[0]}")
    assert "streambus-data/security/broker.crt" in checked.stdout
    assert security("init", "--profile", "second").exit_code == 0
    assert "chosen" in security("issue", "bob").stdout


@pytest.mark.parametrize("words", ["connect run f --http {}", "worker a:b --http=127.0.0.1:{}"])
def test_the_health_check_follows_the_http_flag_of_other_commands(words):
    default, given = free_ports(2)
    command = ["streambus", *words.format(given).split()]
    assert probe(f"127.0.0.1:{default}", {}, command).startswith(f"127.0.0.1:{given}:")


def test_a_user_without_a_home_has_no_default_profile(monkeypatch):
    for name in ("HOME", "XDG_CONFIG_HOME", "STREAMBUS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "getuid", lambda: 1_000_680_000)
    assert Security.chosen() is None
    with pytest.raises(InvalidArgumentError, match="set HOME"):
        Security.from_profile("named")


def test_the_health_check_follows_the_settings_file(tmp_path):
    (closed,), file = free_ports(1), tmp_path / "broker.toml"
    image = {"STREAMBUS_FALLBACK_HTTP": f"127.0.0.1:{closed}"}
    command = ["docker-init", "--", "streambus", "serve", "--config", str(file)]
    with socket.create_server(("127.0.0.1", 0)) as server:
        file.write_text(f'listen = "127.0.0.1:{server.getsockname()[1]}"\nhttp = "off"\n')
        assert probe("", image, command) is None
        assert str(closed) in probe("", image, [*command, f"--listen=127.0.0.1:{closed}"])


def test_python_of_the_container_is_supported() -> None:
    project = tomllib.loads((ROOT / "packages/streambus-broker/pyproject.toml").read_text())
    for version in re.findall(r"^FROM \S+/python:([\d.]+)-slim", CONTAINER, re.MULTILINE):
        assert f"Programming Language :: Python :: {version}" in project["project"]["classifiers"]
