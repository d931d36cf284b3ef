"""``hatch run simulate queues``, with the options of ``simulate coordinators``."""

from tests.coordinators.simulate import simulate_workers
from tests.queues.scenario import QueueScenario


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    return simulate_workers("queues", QueueScenario, arguments)
