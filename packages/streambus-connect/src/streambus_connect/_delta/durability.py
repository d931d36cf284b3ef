"""Syncs the commits of a local table, and finds those that a power loss has damaged.

The library publishes a commit without syncing anything. Until the sink has synced the commit, a
power loss can keep any part of it. The sink has not counted its records, so it can be removed.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from streambus_client.runtime.paths import exists
from streambus_connect._config.options import TASKS_MAX
from streambus_connect._lake.store import sync
from streambus_connect.errors import FatalError

if TYPE_CHECKING:
    from pathlib import Path

_LOG, _POINTER = "_delta_log", "_last_checkpoint"


def _damage_error(root: Path, path: Path, version: int) -> FatalError:
    log, problem = root / _LOG, "truncated" if exists(path) else "missing"
    remedy = f"remove version {version} and later ones from {log}"
    if exists(log / _POINTER):
        remedy += f", and {_POINTER}"
    return FatalError(f"{path} is {problem}", remedy=f"to write it again, {remedy}")


def _actions(root: Path, version: int) -> list[Any]:
    """The actions of a commit; none if the log's cleanup has removed it."""
    commit = root / _LOG / f"{version:020}.json"
    try:
        return [json.loads(each) for each in commit.read_bytes().splitlines() if each.strip()]
    except FileNotFoundError:
        return []
    except ValueError:
        raise _damage_error(root, commit, version) from None


def diagnose_log(root: Path) -> None:
    """Raise `FatalError` if a truncated commit explains why the library cannot open a table."""
    commits = sorted((root / _LOG).glob("[0-9]" * 20 + ".json"))
    for commit in commits[-TASKS_MAX:]:
        # Readers skip an empty commit, unless it is the one that creates the table.
        if not _actions(root, version := int(commit.stem)) and version == 0:
            raise _damage_error(root, commit, version)


def sync_commits(root: Path, versions: range) -> None:
    """Sync the newest commits, each after its data files.

    Raises:
        FatalError: A data file is truncated or missing.
    """
    log = root / _LOG
    missing: dict[Path, int] = {}
    for version in versions:
        paths = []
        for action in _actions(root, version):
            if removed := action.get("remove"):  # VACUUM may have deleted it
                missing.pop(root / unquote(removed["path"]), None)
            elif added := action.get("add") or action.get("cdc"):
                if exists(path := root / unquote(added["path"])):
                    if path.stat().st_size < added["size"]:
                        raise _damage_error(root, path, version)
                    paths += [path, *(each for each in path.parents if each.is_relative_to(root))]
                elif "add" in action and ":/" not in added["path"]:
                    missing[path] = version
        paths += [log / f"{version:020}.json", log / f"{version:020}.checkpoint.parquet"]
        sync(*(each for each in dict.fromkeys(paths) if exists(each)))
    if missing and not exists(log / f"{versions.stop:020}.json"):  # which may remove the file
        raise _damage_error(root, *next(iter(missing.items())))
    sync(*(each for each in (log / _POINTER, log, root) if exists(each)))
