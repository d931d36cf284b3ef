"""Sender threads rest only under load, and never for long."""

from __future__ import annotations

import heapq

import pytest

from streambus_client._producer.pacer import BATCH_S, REQUEST_S, REST_S_MAX, Pacer
from tests.client.producer.test_sender import Clock, make, submit


def test_light_load_builds_no_debt():
    pacer = Pacer()
    for number in range(100):
        assert pacer.charge(1, number / 100) == pytest.approx(number / 100 + REQUEST_S + BATCH_S)


@pytest.mark.parametrize("threads", [1, 10, 50])
def test_request_rate_does_not_grow_with_threads(threads):
    pacer, ready_at, requests = Pacer(), [0.0] * threads, 0
    while ready_at[0] < 1:
        heapq.heapreplace(ready_at, pacer.charge(1, ready_at[0]))
        requests += 1
    assert requests == pytest.approx(1 / (REQUEST_S + BATCH_S), abs=threads + 1)


def test_rest_is_bounded():
    pacer = Pacer()
    assert max(pacer.charge(10_000, 0.0) for _ in range(100)) == REST_S_MAX


def test_rest_leaves_time_for_delivery_and_never_holds_a_flushed_batch():
    core = make(Clock())
    submit(core, 0)
    assert core.sender.rest_s(0.05, 0.0) == 0.05
    assert core.sender.rest_s(60.0, 0.0) < core.options.delivery_timeout_s / 2
    core.accumulator.close_all()
    assert core.sender.rest_s(0.05, 0.0) == 0
