"""``hatch run simulate coordinators --seeds N [--first F] | --seed S [--trace]``.

With ``--default-timing`` the brokers keep their default timeouts. Without it the timeouts are
short, so that more leaders change in a run.
"""

from __future__ import annotations

from functools import partial

from streambus_broker.coordinators import shard
from tests.coordinators.scenario import GroupScenario
from tests.support.seeds import simulate


def simulate_workers(subject: str, scenario: type[GroupScenario], arguments: list[str]) -> int:
    """Run seeds of a scenario with workers; 0 if all of them held, 8 if one did not."""
    shard.REFRESH_BYTES_MIN = 3000  # live entries are written again many times in a run
    rest = [each for each in arguments if each != "--default-timing"]
    return simulate(subject, partial(scenario, default_timing=rest != arguments), None, rest)


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    return simulate_workers("coordinators", GroupScenario, arguments)
