"""``hatch run simulate cluster --seeds N [--first F] | --seed S [--trace]``.

``--combined`` adds transactions, compaction, a link and a backup, and concentrates on disk faults.

``--tiered`` moves the records to an object store that fails, too.

``--operators`` applies operator actions and lasting faults to that store.

``--progress`` keeps its faults in place, and checks that the clients finish their work anyway.

``--steady`` has each seed run for two virtual minutes under a load of about 200 operations a
second, with a fault every five seconds. Without it, most seeds are short and dense with faults.
"""

from __future__ import annotations

from random import Random
from typing import Any

from tests.cluster.combined import CombinedScenario
from tests.cluster.progress import ProgressScenario
from tests.cluster.scenario import Scenario
from tests.cluster.shape import steady
from tests.cluster.tiered import TieredScenario
from tests.remote.operators import OperatorScenario
from tests.support.seeds import simulate


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    if "--combined" in arguments:
        rest = [each for each in arguments if each != "--combined"]
        return simulate("cluster --combined", CombinedScenario, None, rest)
    if "--tiered" in arguments:
        rest = [each for each in arguments if each != "--tiered"]
        return simulate("cluster --tiered", TieredScenario, None, rest)
    if "--operators" in arguments:
        rest = [each for each in arguments if each != "--operators"]
        return simulate("cluster --operators", OperatorScenario, None, rest)
    if "--progress" in arguments:
        rest = [each for each in arguments if each != "--progress"]
        return simulate("cluster --progress", ProgressScenario, None, rest)
    if "--steady" in arguments:
        rest = [each for each in arguments if each != "--steady"]
        return simulate("cluster --steady", _steady, None, rest)
    return simulate("cluster", Scenario, None, arguments)


def _steady(seed: int, duration_s: float | None, **options: Any) -> Scenario:
    return Scenario(seed, shape=steady(Random(seed), duration_s), **options)
