"""Imports the parts that a running broker loads on its threads."""

from __future__ import annotations

import os
import threading
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

_lock = threading.RLock()


def import_serially(name: str) -> ModuleType:
    """Import a module, after any other import by this function has ended.

    Python fails with a deadlock if one thread imports a package, and another thread a submodule
    that the package imports itself.
    """
    with _lock:
        return import_module(name)


def _reset_lock() -> None:
    """The thread that held the lock does not exist in a forked child."""
    global _lock
    _lock = threading.RLock()


if hasattr(os, "register_at_fork"):  # pragma: no branch - missing where nothing can fork
    os.register_at_fork(after_in_child=_reset_lock)
