"""Circuit breakers for failing brokers, unresponsive addresses, and logging of long waits."""

from __future__ import annotations

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from streambus_client._addresses import Address
from streambus_client._backoff import Backoff, BackoffPolicy
from streambus_client._circuit import FAILURES_MAX, TRIAL_S, CircuitBreakers
from streambus_client._network.endpoints import Endpoints
from streambus_client._waits import WaitTracker

HERE, THERE = Address("a", 1), Address("b", 1)


def make() -> CircuitBreakers:
    policy = BackoffPolicy(first_s=0.1, max_s=2.0, jitter=0.0)
    return CircuitBreakers(lambda: Backoff(Random(1), policy, quick_for_s=0.0))


def test_a_circuit_opens_after_failures_in_a_row_and_tries_one_connection() -> None:
    circuits = make()
    for _ in range(FAILURES_MAX):
        assert circuits.rejection_reason(HERE, 0.0) is None
        circuits.record_failure(HERE, "refused", 0.0)
    assert "refused" in (circuits.rejection_reason(HERE, 0.05) or "")
    assert circuits.rejection_reason(THERE, 0.05) is None
    assert circuits.states(0.05)[0].state == "open"
    assert circuits.states(0.2)[0].state == "half_open"
    assert circuits.rejection_reason(HERE, 0.2) is None, "the trial"
    assert circuits.rejection_reason(HERE, 0.2), "others wait for its end"
    circuits.record_success(HERE)
    assert circuits.rejection_reason(HERE, 0.2) is None
    assert not circuits.failing
    assert circuits.states(0.2) == ()


def test_failed_probe_keeps_circuit_open_longer() -> None:
    circuits = make()
    now, pauses = 0.0, []
    for _ in range(FAILURES_MAX - 1):
        circuits.record_failure(HERE, "x", now)
    for _ in range(6):
        assert circuits.rejection_reason(HERE, now) is None
        circuits.record_failure(HERE, "x", now)
        pauses.append(circuits.states(now)[0].retry_in_s)
        now += pauses[-1]
    assert pauses == sorted(pauses)
    assert pauses[0] < pauses[-1] <= 2.0


def test_interrupted_probe_does_not_block_forever() -> None:
    circuits = make()
    for _ in range(FAILURES_MAX):
        circuits.record_failure(HERE, "x", 0.0)
    assert circuits.rejection_reason(HERE, 1.0) is None
    assert circuits.rejection_reason(HERE, 1.0)
    circuits.cancel_trial(HERE)
    assert circuits.rejection_reason(HERE, 1.0) is None
    assert circuits.rejection_reason(HERE, 1.0 + TRIAL_S) is None, "also where nobody could say so"


@given(silent=st.lists(st.integers(0, 4), max_size=20))
def test_the_address_that_failed_last_is_tried_last(silent: list[int]) -> None:
    endpoints = Endpoints()
    found = [(2, 1, 6, "", (f"10.0.0.{number}", 1)) for number in range(5)]
    for number in silent:
        endpoints.mark_unresponsive(found[number][4])
    order = [found.index(each) for each in endpoints.ordered(found)]
    assert sorted(order) == list(range(5))
    well = [number for number in range(5) if number not in silent]
    assert order[: len(well)] == well
    if silent:
        assert order[-1] == silent[-1]
    endpoints.mark_responsive(found[order[-1]][4])
    assert endpoints.ordered(found)[: len(well) + 1].count(found[order[-1]]) == 1


def test_wait_is_logged_after_one_second_with_backoff() -> None:
    now = 0.0
    said: list[str] = []
    waits = WaitTracker(lambda: now, said.append)
    times: list[float] = []
    for step in range(1, 400):
        waits.record("t[0]", "refused")
        if len(said) > len(times):
            times.append(now)
        now = step * 0.25
    assert times == [1.0, 5.0, 25.0]
    assert said[0] == "waiting for t[0] for 1.0 s: refused"
    assert waits.all()[0].reason == "refused"
    waits.finish("t[0]")
    assert not waits
    waits.record("t[0]", "again")
    assert len(said) == 3, "another wait begins anew"
