"""The controller's view of which brokers are alive."""

from __future__ import annotations

import math

from streambus_broker.controller.failure_detector import FailureDetector
from streambus_broker.partitions.throttle import UNLIMITED, Throttle


def test_session_expires_after_silence() -> None:
    sessions = FailureDetector(2.0, 0.5)
    sessions.set_brokers({1: 5, 2: 6}, 0.0)
    sessions.record_keepalive(1, 1.5)
    assert sessions.expired_brokers(1.9) == []
    assert sessions.expired_brokers(2.0) == [2]
    assert sessions.expired_brokers(3.5) == [1, 2]


def test_disconnect_shortens_a_session_and_a_keepalive_restores_it() -> None:
    sessions = FailureDetector(2.0, 0.5)
    sessions.set_brokers({1: 5}, 0.0)
    sessions.suspect(1, 1.0)
    assert sessions.expired_brokers(1.5) == [1]
    sessions.record_keepalive(1, 1.4)
    assert sessions.expired_brokers(3.3) == []


def test_next_expiry_is_known() -> None:
    sessions = FailureDetector(2.0, 0.5)
    assert sessions.next_deadline_s() == math.inf
    sessions.set_brokers({1: 5, 2: 6}, 0.0)
    sessions.record_keepalive(1, 1.0)
    assert sessions.next_deadline_s() == 2.0
    sessions.suspect(1, 1.0)
    assert sessions.next_deadline_s() == 1.5


def test_suspicion_never_lengthens_a_session() -> None:
    sessions = FailureDetector(2.0, 0.5)
    sessions.set_brokers({1: 5}, 0.0)
    sessions.suspect(1, 1.9)
    assert sessions.expired_brokers(2.0) == [1]


def test_only_live_brokers_are_watched() -> None:
    sessions = FailureDetector(2.0, 0.5)
    sessions.set_brokers({1: 5, 2: 6}, 0.0)
    sessions.set_brokers({2: 6, 3: 7}, 1.0)
    assert sessions.expired_brokers(10.0) == [2, 3]
    sessions.clear()
    assert sessions.expired_brokers(10.0) == []


def test_ending_session_cannot_be_extended() -> None:
    """The command that fences it may take long, and elects others when it is carried out."""
    sessions = FailureDetector(2.0, 0.5)
    sessions.set_brokers({1: 5}, 0.0)
    assert not sessions.end(1, 1.9)
    assert sessions.record_keepalive(1, 1.9)
    assert sessions.end(1, 3.9)
    assert not sessions.record_keepalive(1, 4.0)
    assert sessions.expired_brokers(4.0) == [1]
    sessions.cancel_fencing(1, 4.0)  # it was refused
    assert sessions.record_keepalive(1, 4.1)
    assert sessions.expired_brokers(6.0) == []


def test_new_registration_resets_failure_detection() -> None:
    sessions = FailureDetector(2.0, 0.5)
    sessions.set_brokers({1: 5}, 0.0)
    assert sessions.end(1, 2.0)
    sessions.set_brokers({1: 9}, 2.1)
    assert sessions.record_keepalive(1, 2.2)
    sessions.suspect(1, 2.3)
    sessions.set_brokers({1: 12}, 2.4)
    assert sessions.expired_brokers(4.3) == []
    assert sessions.expired_brokers(4.4) == [1]


def test_a_throttle_lets_through_its_rate() -> None:
    throttle = Throttle(1_000)
    taken = 0
    for step in range(101):
        room = throttle.available_bytes(step * 0.1)
        assert room is not None
        throttle.consume(min(room, 400))
        taken += min(room, 400)
    assert 10_000 <= taken <= 11_000
    throttle.set_limit(UNLIMITED)
    assert throttle.available_bytes(11.0) is None
