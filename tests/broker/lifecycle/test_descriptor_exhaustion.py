"""A burst of reconnecting clients used up a starting broker's file descriptors and stopped it."""

from __future__ import annotations

import contextlib
import resource
import socket
import subprocess
import sys
import time
import urllib.request
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import split_address
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from pathlib import Path

DESCRIPTORS = 100
TIMEOUT_S = 60.0


def is_ready(http: str) -> bool:
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{http}/health/ready") as got:
        return bool(got.status == 200)
    return False


def test_broker_outlives_a_rush_of_clients_and_serves_http_after_it(tmp_path: Path) -> None:
    http = f"127.0.0.1:{free_ports(1)[0]}"
    command = [sys.executable, "-m", "streambus_broker", "--data-dir", str(tmp_path)]
    command += ["--listen", "127.0.0.1:0", "--http", http]
    limit = (DESCRIPTORS, DESCRIPTORS)
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, limit),
    ) as broker:
        try:
            assert broker.stdout is not None
            address = split_address(broker.stdout.readline().rpartition(" ")[2].strip())
            with contextlib.ExitStack() as clients:
                for _ in range(DESCRIPTORS + 50):
                    client = clients.enter_context(socket.socket())
                    client.settimeout(1.0)
                    with contextlib.suppress(OSError):
                        client.connect(address)
                deadline = time.monotonic() + TIMEOUT_S
                while not is_ready(http):  # the rush is not over yet
                    assert broker.poll() is None, "the broker has ended"
                    assert time.monotonic() < deadline
                    time.sleep(0.1)
            broker.terminate()
            assert broker.wait(TIMEOUT_S) == 0
        finally:
            broker.kill()
