"""Damage to the files of a stopped broker. Each function returns a description of what it did."""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path
    from random import Random

_LOCK = "LOCK"
TREES = ("meta", "data")
"""Not the audit log: it has no replica, and `audit verify` would rightly fail the run."""


def flip(tree: Path, rng: Random) -> str:
    """Flip one bit."""
    path = _pick_file(tree, rng)
    content = bytearray(path.read_bytes())
    at = rng.randrange(_used_bytes(path))
    content[at] ^= 1 << rng.randrange(8)
    path.write_bytes(content)
    return f"{tree.name}/{path.name} with a bit flipped at {at}"


def truncate(tree: Path, rng: Random) -> str:
    """Cut off the end of a file; often only a little, which is the hardest loss to notice."""
    path = _pick_file(tree, rng)
    used = _used_bytes(path)
    size = used - rng.randint(1, rng.choice((used, min(used, 4096))))
    with path.open("r+b") as file:
        file.truncate(size)
    return f"{tree.name}/{path.name} truncated from {used} to {size} bytes"


def delete(tree: Path, rng: Random) -> str:
    """Delete a file, or the whole tree."""
    if rng.random() < 0.2:
        shutil.rmtree(tree)
        return f"{tree.name} deleted"
    path = _pick_file(tree, rng)
    path.unlink()
    return f"{tree.name}/{path.name} deleted"


def revert(tree: Path, older: Path, rng: Random) -> str:
    """Replace a file, or the whole tree, by its version in an older copy of the tree."""
    changed = [
        path for path in sorted(older.iterdir())
        if path.name != _LOCK and (tree / path.name).exists()
        and (tree / path.name).read_bytes() != path.read_bytes()
    ]  # fmt: skip
    if changed and rng.random() < 0.5:
        path = rng.choice(changed)
        shutil.copy(path, tree)
        return f"{tree.name}/{path.name} stale"
    copy_tree(older, tree)
    return f"{tree.name} stale"


def copy_tree(tree: Path, target: Path) -> None:
    """Replace ``target`` by a copy of a tree."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    for path in tree.iterdir():
        with suppress(FileNotFoundError):  # a paused broker's merge process keeps running
            shutil.copy(path, target)


def _pick_file(tree: Path, rng: Random) -> Path:
    """A file with content; every second time the fullest segment of the write-ahead log."""
    paths = [path for path in sorted(tree.iterdir()) if path.name != _LOCK and _used_bytes(path)]
    logs = [path for path in paths if path.suffix == ".wal"]
    return max(logs, key=_used_bytes) if logs and rng.random() < 0.5 else rng.choice(paths)


def _used_bytes(path: Path) -> int:
    """The size without preallocated zeros."""
    return len(path.read_bytes().rstrip(b"\0"))
