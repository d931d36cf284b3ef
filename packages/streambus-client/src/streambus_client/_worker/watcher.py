"""Finds changed source files for ``--reload``.

It polls, because a container often gets no notification of a change in a mounted folder.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from importlib.util import cache_from_source
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_POLL_S = 0.3
_SKIPPED = ("__pycache__", "node_modules", "site-packages")


class Watcher:
    """Watches the Python files below some folders, from its creation on."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._known = self._scan()

    async def wait(self) -> list[str]:
        """Wait until files have changed and then stay unchanged; return their paths."""
        previous = self._known
        while (found := await asyncio.to_thread(self._scan)) != previous or found == self._known:
            previous = found
            await asyncio.sleep(_POLL_S)
        changed = sorted({path for path, _ in found.items() ^ self._known.items()})
        self._known = found
        for path in changed:  # Python's cache misses an edit that keeps the size and the second
            with suppress(OSError):
                os.remove(cache_from_source(path))
        return changed

    def _scan(self) -> dict[str, tuple[int, int, int]]:
        found = {}
        for root in self._folders:
            for folder, children, names in os.walk(root):
                children[:] = [each for each in children if _is_watched(folder, each)]
                for name in names:
                    if name.endswith(".py") and not name.startswith("."):
                        with suppress(OSError):  # an editor is replacing it
                            status = os.stat(path := os.path.join(folder, name))
                            found[path] = status.st_mtime_ns, status.st_size, status.st_ino
        return found


def _is_watched(parent: str, name: str) -> bool:
    if name.startswith(".") or name in _SKIPPED:
        return False
    return not os.path.exists(os.path.join(parent, name, "pyvenv.cfg"))
