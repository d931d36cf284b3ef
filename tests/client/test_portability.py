"""The clients work without the parts of Python that Windows lacks; the broker refuses."""

import subprocess
import sys

import pytest

from streambus_broker import EmbeddedBroker

# Imported first, because on Linux they need the names that are removed below.
LIKE_WINDOWS = """
import asyncio, os, select, shutil, signal, socket, subprocess, sys, tempfile, uuid
import numpy
for module, names in {
    os: "fork register_at_fork sched_getaffinity getuid geteuid getpgid killpg pread pwrite uname"
        " fchmod fchown O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK",
    select: "poll POLLIN POLLERR POLLHUP",
    signal: "SIGALRM SIGHUP SIGKILL SIGPIPE SIGUSR1 alarm setitimer pthread_sigmask",
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
shutil._rmtree_impl = shutil._rmtree_unsafe  # newer Pythons choose this at import, as on Windows
for name in "fcntl grp pwd resource termios tty uvloop".split():
    sys.modules[name] = None
socket.socketpair = lambda pair=socket.socketpair: pair(1)  # asyncio's default needs AF_UNIX
"""
COMMAND = "from streambus_client._cli import main; main()"
REFUSAL = "the broker needs Linux or macOS"

LIBRARY = """
import importlib, pkgutil, streambus_client
from streambus_client import Admin, AsyncProducer, Consumer, Producer
for module in pkgutil.walk_packages(streambus_client.__path__, "streambus_client."):
    if not any(each in module.name for each in ("__main__", ".testing", ".django._child")):
        importlib.import_module(module.name)
address = sys.argv[1]
with Admin(address) as admin:
    admin.create_topic("library", partitions=2)
large = os.urandom(900_000)
async def send():
    async with AsyncProducer(address) as producer:
        await producer.send("library", b"async")
asyncio.run(send())
with Producer(address) as producer:
    producer.send("library", b"small")
    producer.submit_many("library", [large] * 8).result()
values = []
with Consumer(address, "library", group="g", start="earliest") as consumer:
    while len(values) < 10:
        values += [record.value for record in consumer.poll(1)]
assert sorted(values) == sorted([b"async", b"small", *[large] * 8])
"""
SEVERAL_SOCKETS = """
from streambus_client.runtime.system import wait_readable
(quiet, _), (busy, other) = socket.socketpair(), socket.socketpair()
numbers = [quiet.fileno(), busy.fileno()]
assert wait_readable(numbers, 0.01) == set()
other.send(b"x")
assert wait_readable(numbers, 60) == {busy.fileno()}
assert wait_readable([-1], 0) == set()
from streambus_protocol import unacknowledged_bytes  # called only during a slow request
assert unacknowledged_bytes(quiet) == 0
"""


def run(code, *arguments, **options):
    command = [sys.executable, "-c", LIKE_WINDOWS + code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


@pytest.fixture(scope="module")
def address():
    with EmbeddedBroker() as broker:
        yield broker.address


@pytest.mark.parametrize("code", [LIBRARY, SEVERAL_SOCKETS], ids=["clients", "sockets"])
def test_library_works(code, address):
    done = run(code, address)
    assert done.returncode == 0, done.stderr


def test_commands_work_and_an_idle_consumer_stops_on_sigterm(address):
    assert run(COMMAND, "-b", address, "topic", "create", "lines").returncode == 0
    command = [sys.executable, "-c", LIKE_WINDOWS + COMMAND, "-b", address, "consume", "lines"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "-o", "beginning"], **pipes) as consumer:
        try:
            for line in ("one\n", "two\n"):
                assert run(COMMAND, "-b", address, "produce", "lines", input=line).returncode == 0
                assert consumer.stdout.readline() == line
        finally:
            consumer.terminate()
        assert "Error" not in consumer.stderr.read()


@pytest.mark.parametrize("name", ["serve", "demo"])
def test_broker_commands_refuse_in_one_line(name, tmp_path):
    done = run(COMMAND, name, cwd=tmp_path)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, list(tmp_path.iterdir())) == (1, [])
    assert REFUSAL in line


def test_pytest_runs_and_only_tests_that_need_a_broker_fail(tmp_path):
    (tmp_path / "test_user.py").write_text(
        "import pytest\n"
        "from streambus_broker import BrokerError, EmbeddedBroker\n"
        "def test_fixture(streambus_broker): pass\n"
        "def test_embedded():\n"
        f"    with pytest.raises(BrokerError, match={REFUSAL!r}), EmbeddedBroker(): pass\n"
    )
    code = (
        "os.environ['PYTEST_DISABLE_PLUGIN_AUTOLOAD'] = '1'\n"
        "import pytest; pytest.main(['-q', '-p', 'streambus_broker.pytest_plugin'])"
    )
    done = run(code, cwd=tmp_path)
    assert "1 passed, 1 error" in done.stdout, done.stdout + done.stderr
    assert REFUSAL in done.stdout
