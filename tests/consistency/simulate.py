"""``hatch run simulate consistency --seeds N [--first F] | --seed S [--trace]``."""

from tests.consistency.scenario import ConsistencyScenario
from tests.support.seeds import simulate


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    return simulate("consistency", ConsistencyScenario, None, arguments)
