"""Imports the parts that a running broker loads on its threads."""

from __future__ import annotations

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
