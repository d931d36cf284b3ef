"""``hatch run simulate upgrades --seeds N [--first F] | --seed S [--trace]``."""

from __future__ import annotations

from tests.support.seeds import simulate
from tests.upgrades.scenario import UpgradeScenario


def main(arguments: list[str]) -> int:
    """Run seeds; 0 if all of them held, 8 if one did not."""
    return simulate("upgrades", UpgradeScenario, 20.0, arguments)
