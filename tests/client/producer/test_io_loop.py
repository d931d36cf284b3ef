"""Producers share one I/O loop, and none of them can block another."""

import math
import os
import signal
import socket
import sys
import threading
import time
from contextlib import ExitStack, closing

import pytest

from streambus_client import Consumer, Producer
from streambus_client._blocking._io_loop import ROUND_S_MAX, Task, in_io_loop
from streambus_client.errors import ClientError, DeliveryTimedOutError, RecordTooLargeError


def wait_until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def deliver(producer, topic, value=b"", **options):
    """Submit and poll: a caller that blocks on a future keeps the request out of the I/O loop."""
    future = producer.submit(topic, value, **options)
    wait_until(future.done)
    return future.result().offset


def read(address, topic, count):
    records = []
    with Consumer(address, topic, start="earliest") as consumer:
        wait_until(lambda: records.extend(consumer.poll(timeout=1)) or len(records) >= count)
    return records


def test_generator_errors_reach_its_own_thread_and_the_loop_continues():
    def steps(divisor):
        yield
        return in_io_loop(), 1 / divisor

    with closing(Task()) as task:
        with pytest.raises(ZeroDivisionError):
            task.run(steps(0))
        assert task.run(steps(1)) == (True, 1)


def test_waits_end_by_wakeup_deadline_data_and_close():
    def steps():
        yield
        task.wake()
        yield None, math.inf
        yield None, time.monotonic() + 0.001
        yield near, time.monotonic() + 0.001
        far.send(b"x")
        yield near, time.monotonic() + 3600
        near.close()
        yield near, time.monotonic() + 3600
        return "ended"

    near, far = socket.socketpair()
    with near, far, closing(Task()) as task:
        assert task.run(steps()) == "ended"


def test_long_round_tells_generators_to_return():
    def steps():
        yield
        time.sleep(ROUND_S_MAX * 1.1)
        return (yield)

    with closing(Task()) as task:
        assert task.run(steps()) is True


def test_small_requests_are_sent_by_the_loop_which_ends_with_its_producers(address, new_topic):
    topic, sent, before = new_topic(), [], set(threading.enumerate())

    def profile(frame, event, _):
        if event == "call" and frame.f_code.co_name == "send_queued":
            sent.append(in_io_loop())

    def profile_loop(function):  # the loop's thread may be running already
        yield
        sys.setprofile(function)

    with closing(Task()) as task:
        task.run(profile_loop(profile))
        threading.setprofile(profile)
        try:
            with Producer(address) as producer:
                wait_until(lambda: deliver(producer, topic) and sent[-3:] == [True] * 3)
        finally:
            threading.setprofile(None)
            task.run(profile_loop(None))
    wait_until(lambda: all("producer" not in t.name for t in set(threading.enumerate()) - before))


def test_finalizer_that_waits_in_the_loop_gets_an_error(broker_process):
    topic = broker_process.new_topic()

    def finalizer():
        yield
        producer.flush()

    with Producer(broker_process.address) as producer, closing(Task()) as task:
        deliver(producer, topic)
        broker_process.send(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, broker_process.pid, os.WSTOPPED | os.WNOWAIT)
            future = producer.submit(topic, b"")
            with pytest.raises(ClientError, match="would deadlock"):
                task.run(finalizer())
        finally:
            broker_process.revive()
        assert future.result().offset == 1


@pytest.mark.parametrize("acks", [0, 1, "all"])
def test_many_producers_keep_their_order(address, new_topic, acks):
    topic = new_topic(3)
    with ExitStack() as stack:
        producers = [stack.enter_context(Producer(address, acks=acks)) for _ in range(12)]
        for number in range(30):
            for key, producer in enumerate(producers):
                future = producer.submit(topic, bytes([number]), key=bytes([key]))
            wait_until(future.done)
    records = read(address, topic, 360)
    for key in range(12):
        assert [each.value[0] for each in records if each.key[0] == key] == list(range(30))


@pytest.mark.parametrize("blocked", ["callback", "lock", "broker"])
def test_blocked_producer_does_not_block_others(address, new_topic, broker_process, blocked):
    topic, other_topic, resume = broker_process.new_topic(), new_topic(), threading.Event()
    with Producer(broker_process.address) as slow, Producer(address) as other:
        deliver(slow, topic)
        deliver(other, other_topic)
        with ExitStack() as stack:
            stack.callback(resume.set)
            stack.callback(broker_process.revive)
            if blocked == "broker":
                broker_process.send(signal.SIGSTOP)
            if blocked == "lock":  # as a slow partitioner does
                stack.enter_context(slow._lock)
            with slow._lock:
                future = slow.submit(topic, b"")
                future.add_done_callback(lambda _: resume.wait())
            if blocked == "callback":
                wait_until(future.done)
            assert [deliver(other, other_topic) for _ in range(5)] == [1, 2, 3, 4, 5]
        assert (future.result().offset, deliver(slow, topic)) == (1, 2)


def test_sender_thread_completes_a_partly_written_request(address, new_topic):
    topic, value = new_topic(), bytes(range(256)) * 200
    with Producer(address) as producer:
        deliver(producer, topic)
        for connection in producer._pool._all_connections():
            if not connection.closed:
                connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        assert [deliver(producer, topic, value) for _ in range(2)] == [1, 2]
    assert [each.value for each in read(address, topic, 3)] == [b"", value, value]


def test_rejected_batch_fails_alone(address, new_topic):
    topic = new_topic(max_message_bytes=2000)
    with Producer(address) as producer:
        deliver(producer, topic)
        with pytest.raises(RecordTooLargeError):
            deliver(producer, topic, bytes(5000))
        assert deliver(producer, topic) == 1


def test_lost_connection_is_replaced(address, new_topic):
    topic = new_topic()
    with Producer(address) as producer:
        deliver(producer, topic)
        for connection in producer._pool._all_connections():
            if not connection.closed:
                connection.socket.shutdown(socket.SHUT_RD)
        assert [deliver(producer, topic) for _ in range(2)] == [1, 2]


def test_silent_broker_fails_the_batch_at_its_deadline(broker_process):
    topic = broker_process.new_topic()
    with Producer(broker_process.address) as producer:
        deliver(producer, topic)
        producer._core.accumulator._delivery_timeout_s = 0.5  # only for the next record
        broker_process.send(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, broker_process.pid, os.WSTOPPED | os.WNOWAIT)
            with pytest.raises(DeliveryTimedOutError):
                deliver(producer, topic)
        finally:
            broker_process.revive()
