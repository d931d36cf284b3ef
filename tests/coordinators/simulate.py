"""``hatch run simulate coordinators --seeds N [--first F] | --seed S [--trace]``.

With ``--default-timing`` the brokers keep their default timeouts. Without it the timeouts are
short, so that more leaders change in a run. With ``--short`` the runs are of the short kind: see
`tests.coordinators.pace`.
"""

from __future__ import annotations

from functools import partial

from streambus_broker.coordinators import shard
from tests.coordinators.forked_runs import ForkedRuns
from tests.coordinators.scenario import GroupScenario
from tests.support.seeds import simulate

_FLAGS = ("--short", "--default-timing")


def simulate_workers(subject: str, scenario: type[GroupScenario], arguments: list[str]) -> int:
    """Run seeds of a scenario with workers; 0 if all of them held, 8 if one did not."""
    shard.REFRESH_BYTES_MIN = 3000  # live entries are written again many times in a run
    short, default_timing = (each in arguments for each in _FLAGS)
    rest = [each for each in arguments if each not in _FLAGS]
    made = partial(scenario, short=short, default_timing=default_timing)
    return simulate(subject, made, None, rest, ForkedRuns(made).run if short else None)


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    return simulate_workers("coordinators", GroupScenario, arguments)
