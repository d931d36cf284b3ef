"""One scenario in real hosts, which fork, patch threads or run their own event loop.

Each host runs hosted_service.py under load. Its broker is killed and restarted, and then the host
is shut down while the load continues. The topics must agree with the service's ledger.
"""

import http.client
import importlib.util
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from typing import NamedTuple

import pytest

from streambus_client import Admin, Consumer
from tests.broker.secured import Certificates
from tests.client.conftest import BrokerProcess
from tests.repository.conftest import ROOT
from tests.support.waiting import wait_until

TIMEOUT_S = 1
LATE_S_MAX = 10
"""A busy machine may delay a thread this long. Without its timeout, a call would take 120 s."""
WORKERS = 2
ACKNOWLEDGED_MIN = 20
PASSWORD = "correct-horse-battery-staple"
SERVICE = "tests.web.hosted_service"
UWSGI = (
    f"--master --processes {WORKERS} --http-socket fd://{{fd}} --module {SERVICE}:wsgi --need-app"
    " --disable-logging --hook-master-start 'unix_signal:15 gracefully_kill_them_all'"
)
GUNICORN = f"--workers {WORKERS} --bind fd://{{fd}} --timeout 300 --graceful-timeout 300"


class Host(NamedTuple):
    """A host's command line, how many of its processes serve, and how many callers load it."""

    program: str
    arguments: str
    workers: int = WORKERS
    callers: int = 12
    ends_cleanly: bool = True


HOSTS = {
    "uwsgi": Host("uwsgi", UWSGI, callers=4),
    # It cancels its threads in the middle of requests, and then skips atexit.
    "uwsgi with threads": Host(
        "uwsgi", f"{UWSGI} --threads 4 --worker-reload-mercy 5", ends_cleanly=False
    ),
    "gunicorn with threads": Host("gunicorn", f"{GUNICORN} --threads 4 --preload {SERVICE}:wsgi"),
    "gunicorn with gevent": Host("gunicorn", f"{GUNICORN} -k gevent {SERVICE}:wsgi"),
    # More callers than anyio's 40 threads, so that a login can get none of those.
    "uvicorn": Host(
        "uvicorn", f"--fd {{fd}} --no-access-log --factory {SERVICE}:asgi", workers=1, callers=48
    ),
    "celery": Host(
        "celery", f"-A tests.web.hosted_tasks worker --pool prefork -c {WORKERS}", callers=0
    ),
}


@cache
def uwsgi_command():
    """Return the command of a uWSGI that embeds this version of Python, or None."""
    path = os.pathsep.join([str(ROOT / ".tools/bin"), *os.get_exec_path()])
    program = shutil.which("uwsgi", path=path) or shutil.which("uwsgi-core")
    if program is None:
        return None
    version = ".".join(map(str, sys.version_info[:2]))
    for plugin in ([], ["--plugin", "python3"]):  # a distribution builds it as a plugin
        asked = [program, *plugin, "--python-version"]
        if subprocess.run(asked, capture_output=True, check=False).stdout.startswith(
            f"{version}.".encode()
        ):
            return [program, *plugin, "--virtualenv", sys.prefix]
    return None


def command_of(program):
    if program == "uwsgi":
        return uwsgi_command() or pytest.skip("needs uWSGI for this Python: pip install uwsgi")
    if importlib.util.find_spec(program) is None:
        pytest.skip(f"needs {program}")
    return [sys.executable, "-m", program]


class Ledger:
    """What the service's processes have noted: the last event of each record, by its name."""

    def __init__(self, file):
        self._file = file
        self._unfinished_line = b""
        self._entries = {}

    def read(self):
        *lines, self._unfinished_line = (self._unfinished_line + self._file.read()).split(b"\n")
        self._entries |= {entry["name"]: entry for entry in map(json.loads, lines)}
        return self._entries

    def names(self, event):
        return {name for name, entry in self.read().items() if entry["event"] == event}

    def wait_for_progress(self, process, workers):
        """Wait until each worker has had new requests and a new log line acknowledged."""
        earlier = set(self.read())

        def has_progressed():
            assert process.poll() is None, "the host has ended"
            new = self.names("acknowledged") - earlier
            counts = Counter(tuple(name.split("-")[:2]) for name in new)
            busy = [pid for kind, pid in counts if kind == "log"]
            return sum(counts["request", pid] >= ACKNOWLEDGED_MIN for pid in busy) >= workers

        wait_until(has_progressed, "acknowledgements in every worker", 100, pause_s=0.05)

    def wait_for_timeouts(self):
        """Wait until a call has failed, and until the calls in progress then have ended."""
        earlier = set(self.read())
        wait_until(lambda: self.names("failed") - earlier, "a failed call", 60, pause_s=0.05)
        waiting = self.names("began")
        wait_until(lambda: not waiting & self.names("began"), "timeouts", 60, pause_s=0.05)


@contextmanager
def calling(address, count):
    """Make requests from several threads; yield the count of each HTTP status."""
    statuses = Counter()
    stopping = threading.Event()

    def call():
        while not stopping.wait(0.02):
            connection = http.client.HTTPConnection(*address, timeout=100)
            with closing(connection), suppress(OSError, http.client.HTTPException):
                connection.request("POST", "/")
                statuses[connection.getresponse().status] += 1

    threads = [threading.Thread(target=call, daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    try:
        yield statuses
    finally:
        stopping.set()
        for thread in threads:
            thread.join()


@contextmanager
def hosting(command, arguments, variables):
    """Run a host; yield its process and its address."""
    with socket.create_server(("127.0.0.1", 0), backlog=128) as listener:
        address = listener.getsockname()
        process = subprocess.Popen(
            [*command, *shlex.split(arguments.format(fd=listener.fileno()))],
            cwd=ROOT,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    try:
        yield process, address
    finally:
        kill_group(process)


def kill_group(process):
    with suppress(ProcessLookupError, PermissionError):  # macOS refuses for ended processes
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def prepare(broker, security, folder):
    """Create the topics and the service's user; return the service's environment."""
    with Admin(broker.address, security=security) as admin:
        admin.create_topic("events", partitions=2)
        admin.create_topic("logs")
        admin.add_user("service", PASSWORD)
        admin.alter_grants("service", add=["write topic:events", "write topic:logs"])
    for name in ("profile", "tasks"):
        (folder / name).mkdir()
    shutil.copy(folder / "certificates/user-admin/ca.crt", folder / "profile")
    (folder / "profile/username").write_text("service")
    (folder / "profile/password").write_text(PASSWORD)
    (folder / "ledger").touch()
    return {
        "STREAMBUS_BROKERS": broker.address,
        "STREAMBUS_PROFILE": str(folder / "profile"),
        "HOME": str(folder),  # for gunicorn's control socket
        "XDG_RUNTIME_DIR": str(folder),
        "LEDGER": str(folder / "ledger"),
        "TASKS": str(folder / "tasks"),
        "TIMEOUT_S": str(TIMEOUT_S),
    }


def stored_positions(broker, security):
    positions = defaultdict(list)
    topics = ["events", "logs"]
    with Consumer(broker.address, topics, start="earliest", security=security) as consumer:
        ends = consumer.latest()
        while consumer.positions() != ends:
            for record in consumer.poll(10_000):
                positions[record.value.decode()].append([record.partition, record.offset])
    return positions


@pytest.mark.parametrize("host", HOSTS.values(), ids=HOSTS)
def test_every_acknowledged_record_is_stored_once_and_no_call_outlives_its_timeout(host, tmp_path):
    command = command_of(host.program)
    certificates = Certificates(tmp_path / "certificates")
    security = certificates.user("admin")
    broker = BrokerProcess(tmp_path / "data", "--security", certificates.broker(1))
    with ExitStack() as held:
        held.callback(broker.close)
        broker.start()
        variables = prepare(broker, security, tmp_path)
        ledger = Ledger(held.enter_context((tmp_path / "ledger").open("rb", buffering=0)))
        with ExitStack() as load:
            process, address = held.enter_context(hosting(command, host.arguments, variables))
            statuses = load.enter_context(calling(address, host.callers))
            load.callback(kill_group, process)  # after a failure, callers would still wait
            ledger.wait_for_progress(process, host.workers)
            broker.kill()
            ledger.wait_for_timeouts()
            broker.start()
            ledger.wait_for_progress(process, host.workers)
            process.terminate()
            assert process.wait(100) in (0, -signal.SIGTERM)
        stored = stored_positions(broker, security)
        entries = ledger.read()

    assert set(statuses) <= {204}
    assert {name: found for name, found in stored.items() if len(found) > 1} == {}
    assert any(name.startswith("import") for name in stored)
    for name, entry in entries.items():
        assert entry.get("late_s", 0) < LATE_S_MAX, entry
        if entry["event"] == "acknowledged":
            assert stored[name] == [entry["position"]], entry
        elif entry["event"] == "began" and host.ends_cleanly:
            assert name.startswith("log"), "only the client's daemon thread may be cut off"
        elif entry["event"] == "submitted" and host.ends_cleanly:
            assert stored[name], entry
        elif entry["event"] == "failed" and not entry["maybe_written"]:
            assert not stored[name], entry


@pytest.mark.parametrize(
    ("options", "remedies"),
    [
        ("--enable-threads", ["lazy-apps or py-call-uwsgi-fork-hooks"]),
        ("--enable-threads --master", ["lazy-apps or py-call-uwsgi-fork-hooks"]),
        ("--enable-threads --master --py-call-uwsgi-fork-hooks", []),
        ("--enable-threads --master --lazy-apps", []),
    ],
)
def test_uwsgis_log_names_a_missing_option(options, remedies, streambus_broker):
    with Admin(streambus_broker.address) as admin:
        admin.create_topic("events")
    program = (
        "import os, signal, streambus_client\n"
        f"streambus_client.Producer({streambus_broker.address!r}).submit('events', b'').result()\n"
        "os.killpg(0, signal.SIGKILL)"
    )
    command = [*command_of("uwsgi"), "--processes", "2", "--socket", "127.0.0.1:0"]
    command += [*options.split(), "--eval", program]
    log = subprocess.run(
        command, capture_output=True, text=True, start_new_session=True, timeout=100, check=False
    )
    assert log.returncode == -signal.SIGKILL, log.stderr
    assert re.findall("streambus: .*: set (.*)", log.stderr) == remedies


def test_a_send_at_import_leaves_no_thread_in_uwsgis_master(streambus_broker):
    """The master forks again for each worker that it replaces, and a busy thread freezes that."""
    with Admin(streambus_broker.address) as admin:
        admin.create_topic("events")
    program = (
        "import os, signal, threading, streambus_client\n"
        f"producer = streambus_client.Producer({streambus_broker.address!r})\n"
        "producer.send('events', b'', timeout=60)\n"
        "print('threads:', threading.active_count(), flush=True)\n"
        "os.killpg(0, signal.SIGKILL)"
    )
    command = [*command_of("uwsgi"), "--processes", "2", "--socket", "127.0.0.1:0"]
    command += ["--enable-threads", "--master", "--eval", program]
    log = subprocess.run(
        command, capture_output=True, text=True, start_new_session=True, timeout=100, check=False
    )
    assert "threads: 1\n" in log.stderr, log.stderr
    assert "streambus:" not in log.stderr
