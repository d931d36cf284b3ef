"""Write docs/reference/versions.md: ``python -m tools.versions_document``."""

from __future__ import annotations

import json

from streambus_broker import __version__
from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import SETTING_LEVELS
from streambus_broker.controller import commands, snapshot
from streambus_broker.coordinators.entries import ENTRY_VERSION
from streambus_broker.quorum import identity
from streambus_raft._model import codec
from streambus_storage._manifest.format import MANIFEST_VERSION
from streambus_storage._sstable.format import TABLE_VERSION
from streambus_storage._wal.format import WAL_VERSION
from tools import ROOT

DOCUMENT = ROOT / "docs/reference/versions.md"
RELEASES = ROOT / "tests/releases/releases.json"

INTRODUCTION = """# Versions

Generated from the code; do not edit by hand. See also [Upgrading](../operations/upgrading.md).

## Compatible releases

The *cluster level* determines which commands and formats brokers use. A broker can
join only if its release supports that level. A rollback is therefore possible until the upgrade is
finalized, except to 0.1.0. **Skip 0.2.0**: it deletes the records of a single broker of 0.1.0.

| release | date | levels | commit | fingerprint |
|---|---|---|---|---|
"""

IDENTIFICATION = """
From 0.8.0 on, `git log --diff-filter=A -- tests/releases/VERSION/surface.json` shows a
release's commit.
Later releases keep every public name; [these names](../../tests/releases/new_names.txt) are not
released yet, or internal. Pickles are not covered: load them with the release that wrote them.

## Identify an installation

`streambus --version` shows [version and commit](../install.md#version-and-commit). Releases up to
0.7.0 were numbered afterwards, and all report 0.1.0. For those, compute the fingerprint with the
broker's Python. A result that is not in the table means another commit, or changed files.

```sh
/opt/streambus/bin/python -c "import hashlib, pathlib, streambus_broker
files = pathlib.Path(streambus_broker.__file__).parent.rglob('*.py')
print(hashlib.sha256(b''.join(sorted(f.read_bytes() for f in files))).hexdigest()[:6])"
```
"""

FORMER_NAMES = """
## Former names

These names still work.

| former name | present name |
|---|---|
| setting `broker_session_ms` (key, flag, variable and argument) | `broker_timeout_ms` |
| metrics `streambus_process_*` | `process_*` |
| metric `streambus_session` | `streambus_registered` |
| `figure` in the JSON of `bench` | `value` and `unit` |
| `AsyncConsumer.next_columns` | `AsyncConsumer.batches` |
| `BrokerHeartbeatRequest`, `BrokerHeartbeatResponse` | `KeepaliveRequest`, `KeepaliveResponse` |
| `ApiKey.BROKER_HEARTBEAT` | `ApiKey.KEEPALIVE` |
| `Broker.apis` | `Broker.api_stats` and `Broker.handlers` |"""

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


def _releases() -> str:
    releases = json.loads(RELEASES.read_text(encoding="utf-8"))
    if releases[0]["version"] != __version__:
        levels = [commands.LEVEL_MIN, commands.LEVEL_MAX]
        releases.insert(0, {"version": __version__, "date": "unreleased", "levels": levels})
    rows = []
    for each in releases:
        cells = [each["version"], each["date"], " to ".join(map(str, each["levels"])) or "none"]
        cells += [each.get("commit", ""), each.get("fingerprint", "")]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def _levels() -> list[str]:
    lines = []
    for level in range(2, commands.LEVEL_MAX + 1):
        added = [each.description for each in Feature if each.level == level]
        if keys := [f"`{key}`" for key, since in SETTING_LEVELS.items() if since == level]:
            added.append(f"[settings](settings.md): {', '.join(keys)}")
        lines += [f"\nLevel {level} adds:\n", *(f"- {each}" for each in added)]
    return lines


def render() -> str:
    """The whole document."""
    lines = [INTRODUCTION + _releases(), IDENTIFICATION, "## Levels", *_levels()]
    lines += ["\n## Formats on disk\n", "| format | version |", "|---|---|"]
    lines += [f"| {name} | {version} |" for name, version in FORMATS]
    lines += [
        "\n## Requests\n",
        "A connection uses the newest version that both sides support.",
        "[Messages](../formats/messages.md) lists each request's number and versions.",
        FORMER_NAMES,
    ]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    DOCUMENT.write_text(render(), encoding="utf-8")
