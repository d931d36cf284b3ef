"""Simulator seed 604082: a former controller was fenced within the lease from its successor.

A controller died, restarted and registered again, all before its successor's first check. The
successor then suspected it as its silent predecessor.
"""

from __future__ import annotations

from streambus_broker.controller.failure_detector import FailureDetector
from tests.cluster.scenario import Scenario


def test_broker_seen_in_this_term_is_not_considered_silent() -> None:
    sessions = FailureDetector(2.0, 0.5)
    sessions.record_keepalive(2, 0.1)
    sessions.set_brokers({2: 11, 3: 7}, 0.2)
    assert not sessions.is_uncontacted(2)
    assert sessions.is_uncontacted(3)
    sessions.clear()
    assert sessions.is_uncontacted(2)


def test_regression_seed_passes() -> None:
    assert Scenario(604082).run().acknowledged
