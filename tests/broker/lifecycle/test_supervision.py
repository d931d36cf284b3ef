"""A broker under a supervisor: readiness notification and SIGHUP handling."""

from __future__ import annotations

import os
import pty
import signal
import socket
import subprocess
import sys
import threading
from typing import TYPE_CHECKING

import pytest

from streambus_broker.commands.supervision import notify
from streambus_broker.demo.cluster import local_addresses
from streambus_client import Admin

if TYPE_CHECKING:
    from pathlib import Path

TIMEOUT_S = 60
SERVE = [sys.executable, "-m", "streambus_client", "serve", "--listen", "127.0.0.1:0"]


def address_of(line: bytes) -> str:
    assert line.startswith(b"listening on "), line
    return line.decode().split()[-1]


@pytest.mark.usefixtures("each_process_count")
def test_systemd_is_notified_and_sighup_is_ignored(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(str(tmp_path / "notify"))
        supervisor.settimeout(TIMEOUT_S)
        with subprocess.Popen(
            [*SERVE, "--http", "off", "--data-dir", str(tmp_path / "data")],
            env={**os.environ, "NOTIFY_SOCKET": str(tmp_path / "notify")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        ) as broker:
            try:
                assert supervisor.recv(100) == b"READY=1"
                assert broker.stdout is not None
                address = address_of(broker.stdout.readline())
                broker.send_signal(signal.SIGHUP)
                with Admin(address) as admin:
                    admin.create_topic("still-there")
                broker.terminate()
                assert supervisor.recv(100) == b"STOPPING=1"
                assert broker.wait(TIMEOUT_S) == 0
            finally:
                broker.kill()


@pytest.mark.usefixtures("each_process_count")
def test_a_broker_serves_although_its_output_is_on_a_full_disk(tmp_path: Path) -> None:
    [address] = local_addresses(1, consecutive=2)
    command = [*SERVE[:-1], address, "--http", "off", "--data-dir", str(tmp_path)]
    with open("/dev/full", "wb") as full, subprocess.Popen(command, stdout=full) as broker:
        try:
            with Admin(address, request_timeout_ms=TIMEOUT_S * 1000) as admin:
                admin.create_topic("served")
            broker.terminate()
            assert broker.wait(TIMEOUT_S) == 0
        finally:
            broker.kill()


def hear_hangups() -> None:
    """Restore SIGHUP handling if the tests run under nohup."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.mark.usefixtures("each_process_count")
def test_closed_terminal_stops_a_broker_gracefully(tmp_path: Path) -> None:
    terminal, inside = pty.openpty()
    with subprocess.Popen(
        [*SERVE, "--http", "off", "--data-dir", str(tmp_path / "data")],
        stdin=inside,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        preexec_fn=hear_hangups,
    ) as broker:
        try:
            assert broker.stdout is not None
            address_of(broker.stdout.readline())
            broker.send_signal(signal.SIGHUP)
            assert broker.wait(TIMEOUT_S) == 0
        finally:
            broker.kill()
            os.close(terminal)
            os.close(inside)


def test_broker_survives_a_missing_supervisor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "nobody"))
    notify("READY=1")
    assert "cannot send READY=1 to systemd" in caplog.text
    name = f"streambus-{os.getpid()}-{threading.get_ident()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(f"\0{name}")
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
        notify("READY=1")
        assert supervisor.recv(100) == b"READY=1"
