"""A child that was forked in C, without Python's hooks, behaves as one of ``os.fork`` does."""

from __future__ import annotations

import ast
import asyncio
import inspect
import signal
import subprocess
import sys
import textwrap
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from streambus_client import (
    Admin,
    AsyncConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    Consumer,
    Importer,
    Producer,
    QueueConsumer,
    SendFuture,
    SendManyFuture,
    Transaction,
    _forks,
)
from streambus_client._blocking import _finalizers
from streambus_client._sigterm import stopping_on_sigterm
from streambus_client.errors import OtherProcessError
from tests.repository.conftest import ROOT
from tests.support.forks import FORKS, alone, fork_in_c, in_child

WAIT_S = 40


@pytest.fixture
def topic(new_topic):
    return new_topic()


def values(address, topic):
    found = []
    with Consumer(address, topic, start="earliest") as consumer:
        end = sum(consumer.latest().values())
        while sum(consumer.positions().values()) < end:
            found += [record.value for record in consumer.poll(timeout=0.05)]
    return found


def send(producer, topic, value):
    producer.send(topic, value)


def submit(producer, topic, value):
    producer.submit(topic, value).result(WAIT_S)


def submit_many(producer, topic, value):
    producer.submit_many(topic, [value]).result(WAIT_S)


def transact(producer, topic, value):
    with producer.transaction() as transaction:
        transaction.send(topic, value)


@pytest.mark.parametrize("write", [send, submit, submit_many, transact])
@alone
def test_each_child_stores_its_records(write, address, topic):
    with Producer(address) as producer:
        for _ in range(2):  # the second send takes the fast path
            write(producer, topic, b"before")
        for value in (b"first", b"second"):
            assert in_child(partial(write, producer, topic, value), fork_in_c) == "None"
        write(producer, topic, b"after")
    assert values(address, topic) == [b"before", b"before", b"first", b"second", b"after"]


@alone
def test_threads_of_a_child_begin_together_while_a_parents_thread_holds_the_lock(address, topic):
    expected = [b"%d" % number for number in range(8)]
    with Producer(address) as producer:
        submit(producer, topic, b"parent")
        lock = producer._lock
        barrier = threading.Barrier(len(expected))

        def write(value):
            barrier.wait()
            submit(producer, topic, value)

        def child():
            with ThreadPoolExecutor(len(expected)) as threads:
                list(threads.map(write, expected))

        with ThreadPoolExecutor(1) as holder:
            holder.submit(lock.acquire).result()
            outcome = in_child(child, fork_in_c)
            holder.submit(lock.release).result()
        assert outcome == "None"
    assert sorted(values(address, topic)) == [*expected, b"parent"]


ENDINGS = {
    "close": lambda held: held[0].close(),
    "with": lambda held: held[0].__exit__(None, None, None),
    "flush": lambda held: held[0].flush(),
    "exit": lambda _: _finalizers._at_exit(),
    "drop": list.clear,
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_child_that_ends_leaves_records_and_sockets_to_its_parent(ending, address, topic):

    def child(held):
        with warnings.catch_warnings(record=True, action="always") as warned:
            ENDINGS[ending](held)
        return warned

    @alone
    def scenario():
        held = [Producer(address, linger_ms=600_000)]
        held[0].send(topic, b"sent")
        sockets = [each.socket for each in held[0]._pool._all_connections()]
        future = held[0].submit(topic, b"submitted")
        assert in_child(partial(child, held), fork_in_c) == "[]"
        assert values(address, topic) == [b"sent"]
        held[0].flush()
        assert future.result().offset == 1
        assert all(each.fileno() >= 0 for each in sockets)
        held[0].close()

    scenario()


@alone
def test_the_futures_and_the_transaction_of_the_parent_fail_in_a_child(address, topic):
    with Producer(address, linger_ms=600_000) as producer:
        one, many = producer.submit(topic, b"one"), producer.submit_many(topic, [b"many"])
        assert in_child(one.done, fork_in_c) == in_child(many.done, fork_in_c) == "True"
        assert in_child(one.result, fork_in_c).startswith("OtherProcessError")
        producer.flush()
        with producer.transaction() as transaction:
            transaction.send(topic, b"parent")
            refused = in_child(partial(transaction.send, topic, b"child"), fork_in_c)
            assert refused.startswith("OtherProcessError")
            abort = partial(transaction.__exit__, KeyError, KeyError(), None)
            assert in_child(abort, fork_in_c) == "None"
    assert values(address, topic) == [b"one", b"many", b"parent"]


@pytest.mark.parametrize("read", ["poll", "iteration", "batches"])
@alone
def test_a_consumer_continues_in_both_processes(read, address, topic):
    with Producer(address) as producer, Consumer(address, topic, start="earliest") as consumer:
        records, batches = iter(consumer), consumer.batches()
        take = {
            "poll": lambda: consumer.poll(1, WAIT_S)[0].value,
            "iteration": lambda: next(records).value,
            "batches": lambda: next(batches).values[0],
        }[read]
        for value in (b"0", b"1", b"2"):
            producer.send(topic, value)
            if value != b"0":
                assert in_child(take, fork_in_c) == repr(value)
            assert take() == value


@alone
def test_a_child_neither_commits_nor_leaves_for_its_parent(address, topic):
    with Producer(address) as producer:
        producer.submit_many(topic, [b"0", b"1"])
    member = Consumer(address, topic, group=topic, start="earliest", commit="manual")
    with Admin(address) as admin, member:
        records = iter(member)
        next(records)
        before = admin.describe_group(topic).members

        def go_on():
            threading.Timer(0.3, member.close).start()
            return next(records)

        assert in_child(go_on, fork_in_c).startswith("ClientClosedError")
        assert in_child(member.close, fork_in_c) == "None"
        assert in_child(_finalizers._at_exit, fork_in_c) == "None"
        after = admin.describe_group(topic).members
        assert [each.member_id for each in after] == [each.member_id for each in before]
        assert next(records).offset == 1


@alone
def test_a_child_of_a_queue_consumer_is_another_member(address, topic):
    with (
        Admin(address) as admin,
        Producer(address) as producer,
        QueueConsumer(address, topic, group=topic) as queue,
    ):
        admin.create_queue(topic, topic)
        producer.send(topic, b"parent")
        held = next(queue)

        def child():
            with queue:
                for _ in range(50):  # the parent may prefetch some of them
                    producer.send(topic, b"child")
                return next(queue).value

        assert in_child(queue.close, fork_in_c) == "None"
        assert in_child(child, fork_in_c) == "b'child'"
        queue.done(held)
        queue.commit(WAIT_S)


@pytest.mark.parametrize("fork", FORKS)
@alone
def test_a_child_that_leaves_a_running_block_does_not_wait_for_its_parents_threads(
    fork, address, topic
):
    with QueueConsumer(address, topic, group=topic) as queue:
        block = queue.running(print)
        with block:
            assert in_child(partial(block.__exit__, None, None, None), fork) == "False"


@alone
def test_an_admin_uses_its_own_connection_in_a_child(address, topic):
    with Admin(address) as admin:

        def local_address():
            assert admin.describe_topic(topic).name == topic
            return {each.socket.getsockname() for each in admin._pool._all_connections()}

        parents = local_address()
        assert in_child(lambda: local_address() & parents, fork_in_c) == "set()"
        assert local_address() == parents


@pytest.mark.parametrize(
    "kind",
    [Admin, Consumer, Importer, Producer, QueueConsumer, SendFuture, SendManyFuture, Transaction],
)
def test_every_public_method_first_checks_for_a_fork(kind):
    for name, method in inspect.getmembers(kind, inspect.isfunction):
        if not name.startswith("_") or name in {"__iter__", "__next__"}:
            function = ast.parse(textwrap.dedent(inspect.getsource(method))).body[0]
            first = function.body[bool(ast.get_docstring(function))]
            assert "reset_if_forked()" in ast.unparse(first), name


@pytest.mark.parametrize("fork", FORKS)
@pytest.mark.parametrize("kind", [AsyncConsumer, AsyncQueueConsumer])
@alone
def test_an_unopened_async_member_has_another_id_in_each_child(kind, fork, address):
    client = kind(address, "orders", group="billing")
    core = client._core if kind is AsyncQueueConsumer else client._member.group

    async def member_id():
        async with client:
            return core.membership.member_id

    ids = {in_child(lambda: asyncio.run(member_id()), fork) for _ in range(2)}
    assert len(ids | {repr(core.membership.member_id)}) == 3


@pytest.mark.parametrize("fork", FORKS)
@alone
def test_a_child_that_closes_an_async_client_leaves_it_open_in_the_parent(fork, address, topic):
    producer = AsyncProducer(address, linger_ms=600_000)

    async def child():
        with pytest.raises(OtherProcessError):
            await producer.submit(topic, b"child")
        await producer.close()

    with asyncio.Runner() as runner:
        runner.run(producer.send(topic, b"sent"))
        runner.run(producer.submit(topic, b"submitted"))
        assert in_child(lambda: asyncio.run(child()), fork) == "None"
        runner.run(producer.flush(10))
        runner.run(producer.close())
    assert values(address, topic) == [b"sent", b"submitted"]


@pytest.mark.parametrize("fork", FORKS)
@alone
def test_sigterm_ends_a_child_of_a_run(fork):
    def child():
        signal.raise_signal(signal.SIGTERM)
        time.sleep(0.1)
        return "survived"

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with stopping_on_sigterm(lambda: None):
        assert in_child(child, fork) == ""


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import ctypes, os, sys, time, gevent
from streambus_client import Producer

address, topic, how = sys.argv[1:]
with Producer(address, acks=1, linger_ms=300) as producer:
    producer.send(topic, b"sent")
    future = producer.submit(topic, b"submitted")
    time.sleep(0.01)
    if not (child := os.fork() if how == "os.fork" else ctypes.PyDLL(None).fork()):
        gevent.reinit()
        time.sleep(0.6)
        os._exit(0)
    monkey.get_original("os", "waitpid")(child, 0)
    future.result()
"""


@pytest.mark.parametrize("how", ["os.fork", "C"])
def test_greenlets_that_survive_in_a_child_do_not_send_its_parents_records(how, address, topic):
    command = [sys.executable, "-c", GREENLETS, address, topic, how]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert values(address, topic) == [b"sent", b"submitted"]


THREADS_IN_THE_CHILD = """
import os, queue, sys, threading, time
from tests.support.forks import fork_in_c

library, place, topic = sys.argv[1:]
if library == "client":
    from streambus_client import Producer

    inherited = Producer(place)
    inherited.submit(topic, b"").result()
elif library == "raft":
    import asyncio
    from streambus_raft import FileLogStorage, MemoryNetwork, RaftServer
    from tests.raft.servers import Register, put

    async def start():
        await server.__aenter__()
        await server.wait_for_leader()
        await server.propose(put("key", 1))
        running.set()
        await asyncio.Event().wait()

    inherited, running = FileLogStorage(place, node_id=1), threading.Event()
    transport = MemoryNetwork().transport(1)
    server = RaftServer(1, [1], Register(), inherited, transport, bootstrap=True)
    threading.Thread(target=asyncio.run, args=[start()], daemon=True).start()
    running.wait()
else:
    from streambus_storage import LSMTree

    inherited = LSMTree.open(place)
    inherited.put(b"key", b"")
    inherited.flush()
wakeups = queue.SimpleQueue()
threading.Thread(target=wakeups.get, daemon=True).start()
if not (child := fork_in_c()):

    def fill_stack():
        nested = []
        for _ in range(500):
            nested = [nested]
        repr(nested)
        time.sleep(0.5)

    for _ in range(8):  # they reuse the stacks of the parent's threads
        threading.Thread(target=fill_stack).start()
    wakeups.put(None)
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
inherited.close()
"""


@pytest.mark.parametrize("library", ["client", "raft", "storage"])
def test_a_child_survives_waking_a_thread_of_its_parent(library, address, topic, tmp_path):
    place = address if library == "client" else tmp_path
    command = [sys.executable, "-c", THREADS_IN_THE_CHILD, library, place, topic]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert (done.stdout, done.stderr) == ("0\n", "")


@pytest.mark.parametrize("new_flag", [_forks._new_flag, _forks._ProcessIdFlag])
@alone
def test_the_flag_is_cleared_in_every_child_and_only_there(new_flag):
    flag = new_flag()
    flag[0] = True

    def child():
        was_set = bool(flag[0])
        flag[0] = True
        return was_set, bool(flag[0]), in_child(lambda: bool(flag[0]), fork_in_c)

    assert in_child(child, fork_in_c) == "(False, True, 'False')"
    assert flag[0]
