"""The blocking clients in a program that gevent or eventlet has monkey-patched."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.broker.security.test_logins import World

PATCH = "from gevent import monkey; monkey.patch_all()\n"
EVENTLET = """
import os
os.environ["EVENTLET_NO_GREENDNS"] = "yes"  # its resolver may ask a name server for localhost
import eventlet; eventlet.monkey_patch()
"""
IMPORT = "from streambus_client import Admin, Consumer, Producer, QueueConsumer, errors\n"
STARTS = {
    "gevent-early": PATCH + IMPORT,
    "gevent-late": IMPORT + PATCH,
    "eventlet-early": EVENTLET + IMPORT,
    "eventlet-late": IMPORT + EVENTLET,
}
IDLE = """
import sys, time
from streambus_client._blocking._connection import IDLE_S

address, topic = sys.argv[1:]
with Producer(address) as producer:
    producer.submit(topic, b"a").result()
    time.sleep(IDLE_S + 0.1)
    producer.submit(topic, b"b").result()
    producer.send(topic, b"c")
with Consumer(address, topic, start="earliest") as consumer:
    values = []
    while len(values) < 3:
        values += [record.value for record in consumer.poll()]
    print(b"".join(values).decode(), consumer.poll(timeout=0.05))
"""
CONCURRENT = """
import sys, gevent

with Producer(sys.argv[1]) as producer:
    sends = [gevent.spawn(producer.send, sys.argv[2], b"") for _ in range(50)]
    print(sorted(each.get().offset for each in sends) == list(range(50)))
"""
SILENT = """
import socket

with socket.create_server(("127.0.0.1", 0)) as silent:
    address = "127.0.0.1:%d" % silent.getsockname()[1]
    try:
        with Producer(address, request_timeout_ms=200, delivery_timeout_ms=400) as producer:
            producer.send("t", b"")
    except errors.ClientError:
        print("failed")
"""
ORDER = """
import sys, gevent
from streambus_client import Admin
from streambus_client._addresses import parse_addresses

[address], served = parse_addresses(sys.argv[1]), []
with Admin(sys.argv[1]) as admin:
    def borrow(name):
        for _ in range(2):
            connection = admin._pool.take(address, 60, 60)
            served.append(name)
            admin._pool.release(connection)

    held = [admin._pool.take(address, 60) for _ in range(4)]
    greenlets = [gevent.spawn(borrow, name) for name in "abcd"]
    while len(admin._pool._waiting[address]) < 4:
        gevent.sleep(0.001)
    greenlets[0].kill()
    admin._pool.release(held.pop())
    gevent.joinall(greenlets)
print("".join(served))
"""
QUEUES = """
import asyncio, sys, time
import django, django.conf, django.db, greenlet

django.conf.settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
)
address, first, second = sys.argv[1:]
address, handled = address.replace("127.0.0.1", "localhost"), []

def query():
    with django.db.connection.cursor() as cursor:
        return cursor.execute("select 1").fetchone()[0]

async def query_in_own_loop():
    await asyncio.sleep(0.01)
    await asyncio.sleep(0.01)
    return asyncio.current_task() in asyncio.all_tasks()

def trace(event, greenlets):
    switches.append(event)

switches = []
greenlet.settrace(trace)
with (
    Producer(address) as producer,
    QueueConsumer(address, first, group=first) as one,
    QueueConsumer(address, second, group=second) as other,
    one.running(lambda _: handled.append(query())),
    other.running(lambda _: handled.append(query())),
):
    switches.clear()
    producer.send(first, b"")
    producer.send(second, b"")
    assert asyncio.run(query_in_own_loop())
    while len(handled) < 2:
        query()
        time.sleep(0.001)
    assert switches
print(handled, greenlet.gettrace() is trace, sys.get_asyncgen_hooks().firstiter)
"""
FORKED_QUEUE = """
import os, sys, time

address, topic = sys.argv[1:]
connects = []
with Producer(address) as producer:
    producer.send(topic, b"")
with QueueConsumer(address, topic, group=topic) as consumer:
    [record] = consumer.poll(timeout=60)
    if not (pid := os.fork()):
        sys.addaudithook(lambda event, _: event == "socket.connect" and connects.append(event))
        time.sleep(1)
        os._exit(len(connects))
    status = os.waitpid(pid, 0)[1]
    consumer.done(record)
    consumer.commit()
print(status)
"""
CREATE = """
import os, sys
from streambus_client import Security

address, authority, topic = sys.argv[1:]
security = Security(authority, user="shop", password="secret")
producer = Producer(address, security=security)
consumer = Consumer(address, topic, group=topic, start="earliest", security=security)
queue = QueueConsumer(address, topic, group=f"{topic}.queue", security=security)
"""
PRELOAD = """
producer.partition_count(topic)
if pid := os.fork():
    os._exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""
SERVE = """
import _thread, greenlet, socket, threading, time, traceback

def request(number):
    if number % 2:
        sent.append(producer.send(topic, b"", timeout=30))
    else:
        sent.append(producer.submit(topic, b"").result())

def in_threads(function, count):
    threads = [threading.Thread(target=function, args=[each]) for each in range(count)]
    for thread in threads:
        thread.start()
    return threads

def check_switch(event, greenlets):  # only a lock from before the patch is of this type
    locks = producer._lock, consumer._lock, queue._lock, queue._network.lock
    if any(isinstance(each, _thread.RLock) and each._is_owned() for each in locks):
        traceback.print_stack(greenlets[0].gr_frame)
        os._exit(1)

greenlet.settrace(check_switch)
sent, read, jobs = [], [], []
with consumer, queue, consumer.running(read.append), queue.running(jobs.append):
    for thread in in_threads(request, 40):
        thread.join()
    while len(read) < 40 or len(jobs) < 40:
        time.sleep(0.01)

# A call that waits neither blocks another greenlet, nor lends it its time limit.
def wait_for_silent_broker(_):
    try:
        impatient.send(topic, b"", timeout=0.2)
    except errors.ClientError:
        failed.append(True)

with socket.create_server(("127.0.0.1", 0)) as silent, producer:
    failed, impatient = [], Producer("127.0.0.1:%d" % silent.getsockname()[1])
    threads = in_threads(wait_for_silent_broker, 2)
    accepted = silent.accept()
    assert not failed
    for thread in threads:
        thread.join()
    impatient.close()
    print(len(sent), len(failed), producer.send(topic, b"").offset)
"""


def run(program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr, result.stderr
    return result.stdout


@pytest.mark.parametrize("start", [PATCH + IMPORT, IMPORT + PATCH], ids=["early", "late"])
def test_idle_connection_is_usable(address, new_topic, start):
    assert run(start + IDLE, address, new_topic()) == "abc []\n"


def test_request_to_a_silent_broker_times_out():
    assert run(PATCH + IMPORT + SILENT) == "failed\n"


def test_greenlets_get_connections_in_order(address):
    assert run(IMPORT + PATCH + ORDER, address) == "bcdbcd\n"


def test_greenlets_share_a_producer(address, new_topic):
    assert run(PATCH + IMPORT + CONCURRENT, address, new_topic()) == "True\n"


@pytest.mark.parametrize("start", STARTS)
def test_two_queue_consumers_work_beside_django_and_asyncio(address, new_topic, start):
    assert run(STARTS[start] + QUEUES, address, new_topic(), new_topic()) == "[1, 1] True None\n"


def test_forked_child_does_not_act_for_the_queue_consumer_of_its_parent(address, new_topic):
    assert run(PATCH + IMPORT + FORKED_QUEUE, address, new_topic()) == "0\n"


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with ExitStack() as held:
        world = World(tmp_path_factory.mktemp("world"), held)
        world.admin.add_user("shop", "secret")
        world.admin.alter_grants("shop", add=["admin"])
        yield world


@pytest.mark.parametrize(
    ("topic", "start"),
    [
        ("import", IMPORT + PATCH + CREATE),
        ("create", IMPORT + CREATE + PATCH),
        ("preload", IMPORT + CREATE + PRELOAD + PATCH),
        ("eventlet", IMPORT + CREATE + PRELOAD + EVENTLET),
    ],
    ids=["import", "create", "preload", "eventlet"],
)
def test_clients_from_before_the_patch_work(world, topic, start):
    world.admin.create_topic(topic, partitions=1)
    assert run(start + SERVE, world.address, str(world.authority), topic) == "40 2 40\n"
