"""Sender threads rest only under load, and never for long."""

from __future__ import annotations

import math
import threading

import pytest

from streambus_client import Producer
from streambus_client._blocking import _background
from streambus_client._producer.pacer import BATCH_S, DELAY_S_MAX, REQUEST_S, THROTTLE_S_MAX, Pacer
from tests.client.producer.test_sender import Clock, make, submit


def test_light_load_never_rests():
    pacer = Pacer()
    for tick in range(100):
        for thread in range(4):
            pacer.enter(thread)
            assert pacer.ready_at(thread) <= tick / 100
            assert pacer.leave(thread, 1, tick / 100) is None


@pytest.mark.parametrize("threads", [2, 10, 100])
def test_threads_take_turns_at_a_rate_that_does_not_grow_with_them(threads):
    pacer, now, requests = Pacer(), 0.0, 0
    for thread in range(threads):
        pacer.enter(thread)
    while now < 1:
        thread, successor = requests % threads, (requests + 1) % threads
        assert pacer.ready_at(successor) == math.inf
        now = max(now, pacer.ready_at(thread))
        assert pacer.leave(thread, 1, now) == successor
        pacer.enter(thread)
        requests += 1
    assert requests == pytest.approx(1 / (REQUEST_S + BATCH_S), rel=0.01)


def test_debt_is_bounded():
    pacer = Pacer()
    pacer.enter(1)
    pacer.enter(2)
    pacer.leave(1, 10_000, 0.0)
    assert pacer.ready_at(2) == DELAY_S_MAX


def test_rest_never_holds_a_flushed_batch():
    core = make(Clock())
    submit(core, 0)
    assert core.sender.throttle_s_max() == THROTTLE_S_MAX
    core.accumulator.close_all()
    assert core.sender.throttle_s_max() == 0


def test_a_stuck_thread_does_not_stop_other_producers(address, new_topic):
    topic, stuck, done = new_topic(), threading.Lock(), threading.Semaphore(0)
    _background._pacer.enter(stuck)
    try:
        with Producer(address) as producer:
            for _ in range(3):
                producer.submit(topic, b"").add_done_callback(lambda _: done.release())
                assert done.acquire(timeout=60)
    finally:
        _background._pacer.leave(stuck, 0, 0.0)
