"""A short slice of `simulate moves`."""

from __future__ import annotations

from tests.moves.scenario import MovesScenario


def test_transaction_outcomes_hold_while_partitions_move() -> None:
    outcomes = [MovesScenario(seed).run() for seed in range(2)]
    assert sum(outcome.acknowledged for outcome in outcomes) > 20
    assert sum(outcome.counts["move"] for outcome in outcomes) > 20
