"""The clients and their commands where systems differ. The release gate also runs this in Wine."""

import errno
import os
import socket
import subprocess
import sys
import threading

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from streambus_client._network.sockets import dont_wait_flag, reason_of
from streambus_client.runtime import system
from streambus_migrate.commands.terminal import write_atomically

on_windows = pytest.mark.skipif(sys.platform != "win32", reason="only Windows differs")

# Windows handles Ctrl-C in a new thread, which only sets a flag. `interrupt_main` does the same.
WAITS = """
import _thread, faulthandler, os, socket, sys, threading, time
from streambus_client.runtime import system
if sys.platform != "win32":
    system.WAIT_S_MAX = 0.05
from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer, QueueConsumer
from streambus_client._blocking._locks import call_locked
from streambus_client._blocking._primitives import wait_notified
from streambus_client._threads import BackgroundThread
from streambus_client._wait_queue import Ticket

def interrupted(name, wait):
    faulthandler.dump_traceback_later(20, exit=True)
    try:
        threading.Timer(0.5, _thread.interrupt_main).start()
        wait()
    except KeyboardInterrupt:
        print(name, flush=True)

address, long = sys.argv[1], {"request_timeout_ms": 100_000}
with Admin(address) as admin:
    admin.create_queue("idle", "idle-jobs")
queue = QueueConsumer(address, "idle-jobs", group="idle")
queue.poll(timeout=0.1)
interrupted("next", lambda: next(queue))
interrupted("run", lambda: queue.run(print, workers=2))
member = Consumer(address, "idle-jobs", group="members")
member.poll(timeout=0.1)
interrupted("iterate", lambda: list(member))
interrupted("poll", lambda: Consumer(address, "idle-jobs").poll(timeout=100))

listener = socket.create_server(("127.0.0.1", 0))
silent = f"127.0.0.1:{listener.getsockname()[1]}"
interrupted("admin", lambda: Admin(silent, **long).list_topics())
interrupted("send", lambda: Producer(silent, **long).send("t", b"x"))
with EmbeddedBroker() as stopped, Admin(stopped.address) as admin:
    admin.create_topic("t")
    producer = Producer(stopped.address, **long)
    producer.send("t", b"x")
interrupted("result", lambda: producer.submit("t", b"x").result())
interrupted("flush", producer.flush)
interrupted("close", producer.close)

def transact():
    with Producer(silent, **long).transaction() as transaction:
        transaction.send("t", b"x")

interrupted("transaction", transact)

lock, is_held = threading.RLock(), threading.Event()
holder = BackgroundThread(lambda: (lock.acquire(), is_held.set(), time.sleep(100)), "holder")
holder.start()
is_held.wait()
interrupted("lock", lambda: call_locked(lock, bool, 100))
interrupted("join", holder.join)
interrupted("turn", lambda: wait_notified(Ticket()))
os._exit(0)
"""


@pytest.fixture(scope="module")
def address():
    with EmbeddedBroker() as broker:
        yield broker.address


def command(address, *arguments):
    return [sys.executable, "-m", "streambus_client", "-b", address, *arguments]


def run(address, *arguments, **options):
    line = command(address, *arguments)
    return subprocess.run(line, input=b"", capture_output=True, check=False, **options)


def test_ctrl_c_from_another_thread_interrupts_every_wait(address):
    program = [sys.executable, "-c", WAITS, address]
    done = subprocess.run(program, input="", capture_output=True, text=True, check=False)
    expected = "next run iterate poll admin send result flush close transaction lock join turn"
    assert done.stdout.split() == expected.split(), done.stderr


@pytest.mark.skipif(sys.platform == "win32", reason="signals interrupt no wait there")
@pytest.mark.parametrize(
    ("timeout_s", "step_s"),
    [(None, threading.TIMEOUT_MAX), (90, 90)],
    ids=["unlimited", "limited"],  # the gate matches the cases of different systems by name
)
def test_wait_is_one_call_where_signals_interrupt_it(timeout_s, step_s):
    steps = []
    assert system.wait_in_steps(lambda each: steps.append(each) or True, timeout_s)
    assert steps == [step_s]


def test_stepped_socket_transfers_times_out_and_reports_a_refusal():
    kind = type("Stepped", (system.SteppedSocket, socket.socket), {})
    data = os.urandom(3_000_000)
    with socket.create_server(("127.0.0.1", 0)) as listener, kind() as client:
        endpoint = listener.getsockname()
        client.settimeout(60)
        client.connect(endpoint)
        with listener.accept()[0] as server, server.makefile("rb") as file:
            sender = threading.Thread(target=client.sendall, args=(data,))
            sender.start()
            assert file.read(len(data)) == data
            sender.join()
            client.settimeout(0.01)
            with pytest.raises(TimeoutError):
                client.recv(1)
    with kind() as client:
        client.settimeout(60)
        with pytest.raises(ConnectionRefusedError):
            client.connect(endpoint)


def test_send_to_a_full_socket_does_not_block():
    """macOS ignores MSG_DONTWAIT for sending, so that flag must not be trusted there."""
    assert bool(dont_wait_flag()) == (sys.platform == "linux")


def test_refused_connection_of_asyncio_has_its_reason():
    reason = reason_of(OSError(errno.ECONNREFUSED, "Connect call failed"))
    assert "refused" in reason


def test_output_has_characters_outside_the_code_page(address, tmp_path):
    with Admin(address) as admin:
        admin.create_queue("płatności", "payments")
    assert "płatności".encode() in run(address, "group", "list").stdout
    chosen = run(address, "group", "list", env=os.environ | {"PYTHONIOENCODING": "cp1252"})
    assert (chosen.returncode, chosen.stderr) == (0, b"")
    assert rb"p\u0142atno\u015bci" in chosen.stdout


def test_consume_ends_quietly_when_its_pipe_closes(address):
    with Admin(address) as admin, Producer(address) as producer:
        admin.create_topic("long")
        producer.submit_many("long", [b"x" * 1000] * 1000).result()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command(address, "consume", "long", "-o", "beginning"), **pipes) as cli:
        cli.stdout.readline()
        cli.stdout.close()
        assert (cli.stderr.read(), cli.wait()) == (b"", 0)


def test_produce_expands_patterns_only_where_the_shell_does_not(address, tmp_path):
    for name in ("b", "[a]"):
        (tmp_path / f"{name}.txt").write_text(f"{name}\n")
    with Admin(address) as admin:
        admin.create_topic("files", partitions=1)
    assert run(address, "produce", "files", "*.csv", cwd=tmp_path).returncode == 5
    done = run(address, "produce", "files", "[a]*.txt", "?.txt", cwd=tmp_path)
    consumed = run(address, "consume", "files", "-o", "beginning", "-e").stdout.split()
    expected = (0, [b"[a]", b"b"]) if sys.platform == "win32" else (5, [])
    assert (done.returncode, consumed) == expected


def test_migration_replaces_its_plan(tmp_path):
    for content in ("first", "second"):
        write_atomically(str(tmp_path / "plan.toml"), content, overwrite=True)
    assert [each.read_text() for each in tmp_path.iterdir()] == ["second"]


@on_windows
def test_connectors_refuse_in_one_line(address, tmp_path):
    (tmp_path / "connectors.toml").write_text("")
    done = run(address, "connect", "run", "connectors.toml", cwd=tmp_path)
    (line,) = done.stderr.splitlines()
    assert b"connectors need Linux or macOS" in line
