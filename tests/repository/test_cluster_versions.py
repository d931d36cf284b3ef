"""Released formats are frozen: every later addition declares its cluster version."""

from __future__ import annotations

import json
from dataclasses import fields

from streambus_broker.controller import commands
from streambus_broker.controller.commands import KINDS, LEVEL_OF
from tools import release, versions_document

FIELDS_OF_LEVEL_1 = {
    1: 1, 2: 11, 3: 2, 4: 2, 5: 2, 6: 1, 7: 6, 8: 1, 9: 2, 10: 2, 11: 1, 12: 2, 13: 2, 14: 1, 15: 1,
    16: 2, 17: 3, 18: 3, 20: 6, 21: 5, 22: 2, 23: 3, 24: 2, 25: 2, 40: 4, 41: 1, 42: 5, 43: 4,
}  # fmt: skip
"""Kind of a command → how many fields brokers of level 1 know. Never changed."""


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
    for each in json.loads(versions_document.RELEASES.read_text()):
        if released := each.get("level_sizes"):
            found = release.level_sizes()[: len(released)]
            assert found == released, f"additions need a level above {len(released)}"


def test_unreleased_features_share_one_level():
    latest = json.loads(versions_document.RELEASES.read_text())[0]
    assert commands.LEVEL_MAX - len(latest["level_sizes"]) in (0, 1)
