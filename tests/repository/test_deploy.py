"""Run the files in ``deploy``: the unit's command, and the container's steps."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
import tomllib
from typing import TYPE_CHECKING

import pytest

from streambus_broker.commands.probe import probe
from streambus_broker.config.loader import load_config
from tests.repository.conftest import ROOT
from tests.repository.test_distributions import UV, run, wheel_of
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from pathlib import Path

DEPLOY = ROOT / "deploy"
CONTAINER = (DEPLOY / "Containerfile").read_text(encoding="utf-8")
TIMEOUT_S = 60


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


@pytest.mark.parametrize("earlier", [None, "meta/CURRENT", "security/ca.crt"])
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
    assert (config.data_dir, len(warnings)) == ((str(volume), 1) if earlier else (str(mounted), 0))
    assert load_config(str(file), image, {"data_dir": str(mounted)}).config.data_dir == str(mounted)


@pytest.mark.parametrize("variable", ["STREAMBUS_DATA_DIR", "STREAMBUS_FALLBACK_DATA_DIR"])
def test_security_init_secures_the_directory_that_serve_uses(variable, tmp_path):
    data = tmp_path / "data"
    command = "-m", "streambus_client", "security", "init", "--profile", data / "security/admin"
    run("env", f"{variable}={data}", sys.executable, *command, cwd=tmp_path)
    assert load_config(None, {variable: str(data)}).config.security == str(data / "security")


def test_the_health_check_follows_the_settings_file(tmp_path):
    (closed,), file = free_ports(1), tmp_path / "broker.toml"
    image = {"STREAMBUS_FALLBACK_HTTP": f"127.0.0.1:{closed}"}
    command = ["docker-init", "--", "streambus", "serve", "--config", str(file)]
    with socket.create_server(("127.0.0.1", 0)) as server:
        file.write_text(f'listen = "127.0.0.1:{server.getsockname()[1]}"\nhttp = "off"\n')
        assert probe("", image, command) is None
        assert str(closed) in probe("", image, [*command, f"--listen=127.0.0.1:{closed}"])


def test_container_installs_what_a_broker_needs_and_starts_it(
    built: dict[str, Path], tmp_path: Path
) -> None:
    (install,) = (each for each in instructions("RUN") if "pip install" in each)
    names = re.findall(r"/src/(streambus-\w+)", install)
    environment = tmp_path / "venv"
    run(*UV, "venv", "--quiet", environment, cwd=tmp_path)
    python = environment / "bin" / "python"
    wheels = [wheel_of(built[name]) for name in names]
    run(*UV, "pip", "install", "--quiet", "--python", python, *wheels, cwd=tmp_path)

    clients, http = free_ports(2)
    settings = dict(each.split("=", 1) for each in instructions("ENV"))
    settings |= {
        "PATH": f"{environment / 'bin'}:{os.environ['PATH']}",
        "STREAMBUS_FALLBACK_DATA_DIR": str(tmp_path / "data"),
        "STREAMBUS_FALLBACK_LISTEN": settings["STREAMBUS_FALLBACK_LISTEN"].replace(
            "0.0.0.0:9092", f"127.0.0.1:{clients}"
        ),
        "STREAMBUS_FALLBACK_HTTP": settings["STREAMBUS_FALLBACK_HTTP"].replace(
            "0.0.0.0:9192", f"127.0.0.1:{http}"
        ),
    }
    command = json.loads(instructions("ENTRYPOINT")[0]) + json.loads(instructions("CMD")[0])
    (check,) = re.findall(r"^HEALTHCHECK .*? CMD (.*)$", CONTAINER, re.MULTILINE)
    check = check.replace("9192", str(http))
    program = shutil.which(command[0], path=settings["PATH"])
    assert program is not None
    with subprocess.Popen(
        [program, *command[1:]], env=settings, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as broker:
        try:
            assert broker.stdout is not None
            assert broker.stdout.readline() == b"listening on 127.0.0.1:%d\n" % clients
            deadline = time.monotonic() + TIMEOUT_S
            while subprocess.run(
                shlex.split(check), env=settings, capture_output=True, check=False
            ).returncode:
                assert time.monotonic() < deadline, "the container would never be healthy"
                time.sleep(0.1)
            broker.terminate()
            assert broker.wait(TIMEOUT_S) == 0
        finally:
            broker.kill()


def test_python_of_the_container_is_supported() -> None:
    project = tomllib.loads((ROOT / "packages/streambus-broker/pyproject.toml").read_text())
    for version in re.findall(r"^FROM \S+/python:([\d.]+)-slim", CONTAINER, re.MULTILINE):
        assert f"Programming Language :: Python :: {version}" in project["project"]["classifiers"]
