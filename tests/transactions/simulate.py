"""``hatch run simulate transactions``, with the options of ``simulate coordinators``."""

from __future__ import annotations

from tests.coordinators.simulate import simulate_workers
from tests.transactions.scenario import CopyScenario


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    return simulate_workers("transactions", CopyScenario, arguments)
