"""``worker``, ``connect run`` and ``serve --processes`` treat their children alike."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress

import psutil
import pytest

from streambus_broker.demo.cluster import local_addresses
from streambus_client import Admin, Producer, Retry
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real_time

LIMIT_S = 3
AS_PROCESS_1 = (  # PR_SET_CHILD_SUBREAPER
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1); os.execv(sys.argv[1], sys.argv[1:])"
)
FAULTS = """
import ctypes, os, signal

def start_subprocess(*_):
    os.posix_spawnp("sleep", ["sleep", "300"], os.environ)

def hang_with_the_gil(*_):
    ctypes.PyDLL(None).sleep(300)

signal.signal(signal.SIGUSR1, start_subprocess)
signal.signal(signal.SIGUSR2, hang_with_the_gil)
"""
APPLICATION = """
import os, time
from streambus_connect import Source

def report():
    open(f"working-{os.getpid()}", "w").close()
    time.sleep(0.05)

def handle(record):
    while True:
        report()

class Idle(Source):
    def open(self, position):
        pass

    def read(self, limits):
        report()
        return [], 0
"""


class Supervised:
    def __init__(self, kind, line, folder):
        self.kind, self.folder = kind, folder
        command = sys.executable, "-m", "streambus_client", *line.split()
        path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
        with (folder / "log").open("w") as log:
            self.process = psutil.Popen(
                [sys.executable, "-c", AS_PROCESS_1, *command], cwd=folder,
                env=os.environ | {"PYTHONPATH": path}, stdout=log, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def log(self):
        return (self.folder / "log").read_text()

    def _working_child(self):
        assert self.process.poll() is None
        with suppress(psutil.NoSuchProcess):
            children = self.process.children()
            if self.kind != "serve":
                return next((e for e in children if (self.folder / f"working-{e.pid}").exists()), 0)
            if "listening on" in self.log() and len(children) == 2:
                newest = max(children, key=psutil.Process.create_time)
                return any(e.status == "ESTABLISHED" for e in newest.net_connections()) and newest
        return None

    def next_group(self):
        """Wait for a working child; return it, and a subprocess that it has started."""
        child = wait_until(self._working_child, "a child", 60, pause_s=0.1)
        child.send_signal(signal.SIGUSR1)
        return child, *wait_until(child.children, "its subprocess", 60, pause_s=0.05)


@pytest.fixture(params=["worker", "connect", "serve"])
def supervised(request, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(FAULTS)
    (tmp_path / "application.py").write_text(APPLICATION)
    if request.param == "serve":
        (address,) = local_addresses(1, consecutive=2)
        line = f"serve --processes 2 --listen {address} --http off --process-hang-timeout-ms"
    elif request.param == "connect":
        address = request.getfixturevalue("streambus_broker").address
        (tmp_path / "c.toml").write_text('sources.idle.type = "application:Idle"')
        line = f"connect run c.toml -b {address} --stall-timeout"
    else:
        address = request.getfixturevalue("streambus_broker").address
        with Admin(address) as admin, Producer(address) as producer:
            admin.create_queue("q", "jobs", retry=Retry(10, wait_ms=1))
            producer.send("jobs", b"")
        line = f"worker application:handle -b {address} --queue q --processes 1 --time-limit"
    running = Supervised(request.param, f"{line} {LIMIT_S}s", tmp_path)
    yield running
    if running.process.poll() is None:
        for each in (running.process, *running.process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                each.kill()
    running.process.wait(60)
    print(running.log())


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def test_contract(supervised):
    def wait_reaped():
        wait_until(lambda: not any(each.is_running() for each in group), "reaping", 60)

    # A suspended host loses no child, although the supervisor resumes first.
    group, supervisor = supervised.next_group(), supervised.process
    children = supervisor.children()
    for each in (*children, supervisor):
        each.suspend()
    time.sleep(LIMIT_S + 0.2)
    supervisor.resume()
    time.sleep(0.3)
    assert {each.status() for each in children} == {psutil.STATUS_STOPPED}
    for each in children:
        each.resume()

    # A hung child logs its stack, and is replaced.
    group[0].send_signal(signal.SIGUSR2)
    wait_reaped()
    wait_until(lambda: "in hang_with_the_gil" in supervised.log(), "the stack", 60)

    # So does a stopped child. A native thread may get the signal, so none need be "current".
    group = supervised.next_group()
    logged = len(supervised.log())
    group[0].suspend()
    wait_reaped()
    wait_until(lambda: "most recent call first" in supervised.log()[logged:], "the stack", 60)

    # No subprocess outlives a crash of its child, or of the supervisor.
    group = supervised.next_group()
    group[0].kill()
    wait_reaped()
    group = supervised.next_group()
    supervisor.kill()
    wait_until(lambda: all(map(has_ended, group)), "the end of the group", 60)
