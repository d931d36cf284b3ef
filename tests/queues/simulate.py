"""``hatch run simulate queues``, with the options of ``simulate coordinators``.

With ``--routine`` the runs are those of `tests.queues.routine`.
"""

from tests.coordinators.simulate import simulate_workers
from tests.queues.routine import RoutineScenario
from tests.queues.scenario import QueueScenario


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    if "--routine" in arguments:
        rest = [each for each in arguments if each != "--routine"]
        return simulate_workers("queues --routine", RoutineScenario, rest)
    return simulate_workers("queues", QueueScenario, arguments)
