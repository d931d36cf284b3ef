"""New work wakes only the loop that would be late for it, and no batch is ever left waiting."""

from __future__ import annotations

import math
from functools import partial
from random import Random

import pytest

from streambus_client._producer.wakeups import MAINTENANCE
from streambus_client.errors import ConnectionLostError
from streambus_protocol import ErrorCode
from tests.client.producer.test_sender import Clock, answered, learn, make, submit


class Loops:
    """A producer's loops, which run only when they are woken or their sleep ends."""

    def __init__(self, leaders):
        self.clock = Clock()
        self.core = make(self.clock)
        self.sender = self.core.sender
        self.leaders, self.epoch = leaders, 0
        self.woken, self.calls = [], {}
        self.runs_at = dict.fromkeys((MAINTENANCE, 1, 2), 0.0)
        self.refresh()
        for loop in self.runs_at:
            self.sender.wakeups.attach(loop, partial(self.wake, loop))
        self.run()

    def wake(self, loop):
        self.woken.append(loop)
        self.runs_at[loop] = 0.0

    def refresh(self):
        self.epoch += 1
        learn(self.core, self.leaders, epoch=self.epoch)

    def run(self):
        now = self.clock.now
        for loop in self.runs_at:
            if self.runs_at[loop] > now or loop in self.calls:
                continue
            if loop is MAINTENANCE:
                self.sender.expire(now)
                if self.sender.topics_without_leader(now):
                    self.refresh()
            elif call := self.sender.take(loop, now):
                self.calls[loop] = call
                continue
            self.runs_at[loop] = now + (self.sender.pause_s(now, loop) or math.inf)

    def respond(self, node, code=0):
        call = self.calls.pop(node)
        lost = ConnectionLostError("a:1", "gone")
        result = lost if code is None else answered(*[code] * len(call.batches))
        self.sender.complete_call(call, result, self.clock.now)


def test_each_request_of_an_idle_producer_takes_one_wakeup():
    loops = Loops([1, 2])
    for _ in range(50):
        loops.clock.now += 0.01
        submit(loops.core, 0)
        loops.run()
        loops.respond(1)
        loops.run()
    assert [loops.woken.count(loop) for loop in (MAINTENANCE, 1, 2)] == [1, 50, 0]


def test_records_behind_a_request_share_the_next_and_wake_nothing():
    loops = Loops([1] * 100)
    submit(loops.core, 0)
    loops.run()
    loops.woken.clear()
    for number in range(300):
        submit(loops.core, number % 100)
    loops.respond(1)
    loops.run()
    assert [batch.count for batch in loops.calls[1].batches] == [3] * 100
    assert loops.woken == []


def test_batch_behind_a_silent_request_expires_on_time():
    loops = Loops([1, 1])
    submit(loops.core, 0)
    loops.run()
    loops.clock.now = 1.0
    batch = submit(loops.core, 1)
    while not batch.outcome.done:
        loops.clock.now = loops.runs_at[MAINTENANCE]
        loops.run()
    assert loops.clock.now == pytest.approx(batch.deadline, abs=0.021)


def test_no_due_batch_waits_for_a_sleeping_loop():
    for seed in range(100):
        random, loops = Random(seed), Loops([1, 2, 1])
        for _ in range(80):
            step = random.randrange(8)
            if step < 2:
                submit(loops.core, random.randrange(3))
            elif step == 2:
                loops.leaders = [random.choice((1, 2)) for _ in range(3)]
                loops.refresh()
            elif step == 3:
                loops.core.session.cluster.mark_stale("t")
            elif step == 4:
                loops.clock.now += random.choice((0.01, 0.2, 3.0))
            elif loops.calls:
                codes = 0, 0, 0, None, ErrorCode.NOT_LEADER, ErrorCode.MESSAGE_TOO_LARGE
                loops.respond(random.choice(list(loops.calls)), random.choice(codes))
            loops.run()
            assert not loops.sender.ready_nodes(loops.clock.now), f"seed {seed}"
            assert not loops.sender.topics_without_leader(loops.clock.now), f"seed {seed}"
