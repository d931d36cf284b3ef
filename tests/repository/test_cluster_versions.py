"""Released formats are frozen: every later addition declares its cluster version."""

from __future__ import annotations

from dataclasses import fields

from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import SETTING_LEVELS
from streambus_broker.controller import commands
from streambus_broker.controller.commands import KINDS, LEVEL_OF

FIELDS_OF_LEVEL_1 = {
    1: 1, 2: 11, 3: 2, 4: 2, 5: 2, 6: 1, 7: 6, 8: 1, 9: 2, 10: 2, 11: 1, 12: 2, 13: 2, 14: 1, 15: 1,
    16: 2, 17: 3, 18: 3, 20: 6, 21: 5, 22: 2, 23: 3, 24: 2, 25: 2, 40: 4, 41: 1, 42: 5, 43: 4,
}  # fmt: skip
"""Kind of a command → how many fields brokers of level 1 know. Never changed."""
RELEASED_LEVELS = {
    1: (0, 28, 13), 2: (7, 14, 0), 3: (8, 11, 0), 4: (1, 3, 0), 5: (10, 6, 15), 6: (2, 0, 11),
}  # fmt: skip
"""Level → how many features, commands with later fields, and settings it introduced."""


def test_new_commands_and_fields_declare_cluster_version() -> None:
    found = {}
    for number, kind in KINDS.items():
        if LEVEL_OF[kind] == 1:
            found[number] = sum("level" not in each.metadata for each in fields(kind))
    remedy = (
        "a broker of the earlier release would end on it: write @_command(NUMBER, Feature.X) for a"
        " new command, and _since(Feature.X, default=...) for a new field"
    )
    assert found == FIELDS_OF_LEVEL_1, remedy


def test_released_levels_gain_nothing():
    found = {
        level: (
            sum(each.level == level for each in Feature),
            len(commands.introduced_in(level)),
            list(SETTING_LEVELS.values()).count(level),
        )
        for level in RELEASED_LEVELS
    }
    assert found == RELEASED_LEVELS, f"additions need level {max(RELEASED_LEVELS) + 1}"
    assert max(RELEASED_LEVELS) + 1 >= commands.LEVEL_MAX, "add the released level to the table"
