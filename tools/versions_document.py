"""Write docs/reference/versions.md: ``python -m tools.versions_document``."""

from __future__ import annotations

from streambus_broker import __version__
from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import SETTING_LEVELS
from streambus_broker.controller import commands, snapshot
from streambus_broker.coordinators.entries import ENTRY_VERSION
from streambus_broker.quorum import identity
from streambus_protocol import APIS
from streambus_raft._model import codec
from streambus_storage._manifest.format import MANIFEST_VERSION
from streambus_storage._sstable.format import TABLE_VERSION
from streambus_storage._wal.format import WAL_VERSION
from tools import ROOT

DOCUMENT = ROOT / "docs/reference/versions.md"

INTRODUCTION = """# Versions

Generated from the code; do not edit by hand. See also [Upgrading](../operations/upgrading.md).

## Compatible releases

The cluster version, or *level*, determines which commands and formats brokers use. A broker can
join only if its release supports that level.

| release | levels | joins clusters at level | can roll back to a release with level |
|---|---|---|---|
"""

FORMATS = (
    ("[write-ahead log](../formats/wal.md)", WAL_VERSION),
    ("[table](../formats/sstable.md)", TABLE_VERSION),
    ("[manifest](../formats/manifest.md)", MANIFEST_VERSION),
    ("[entries of the metadata log](../formats/raft-log.md)", codec.FORMAT_VERSION),
    ("metadata commands", commands.FORMAT_VERSION),
    ("metadata snapshots", snapshot.SNAPSHOT_VERSION),
    ("identity of a data directory", identity.FORMAT_VERSION),
    ("[groups and transactions](../formats/coordination.md)", ENTRY_VERSION),
)


def _release() -> str:
    low, high = commands.LEVEL_MIN, commands.LEVEL_MAX
    back = "until the upgrade is final: " + ", ".join(map(str, range(low, high)))
    return f"| {__version__} | {low} to {high} | {low} to {high} | {back} |"


def _levels() -> list[str]:
    lines = ["| level | adds |", "|---|---|"]
    for level in range(2, commands.LEVEL_MAX + 1):
        added = [each.description for each in Feature if each.level == level]
        if keys := [f"`{key}`" for key, since in SETTING_LEVELS.items() if since == level]:
            added.append(f"[settings](settings.md): {', '.join(keys)}")
        lines += [f"| {level} | {each} |" for each in added]
    return lines


def render() -> str:
    """The whole document."""
    lines = [INTRODUCTION + _release(), "\n## Levels\n", *_levels()]
    lines += ["\n## Formats on disk\n", "| format | version |", "|---|---|"]
    lines += [f"| {name} | {version} |" for name, version in FORMATS]
    lines += [
        "\n## Requests\n",
        "A connection uses the newest version that both sides support.\n",
        "| API | number | versions |",
        "|---|---|---|",
    ]
    lines += [
        f"| {api.key.name.lower()} | {api.key.value} | {api.version_min} to {api.version_max} |"
        for api in APIS.values()
    ]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    DOCUMENT.write_text(render(), encoding="utf-8")
