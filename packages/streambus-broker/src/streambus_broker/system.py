"""Checks of the operating system and the file system that precede a broker's start."""

from __future__ import annotations

import os
from importlib.util import find_spec

from streambus_broker.config.processes import FOLDER
from streambus_broker.errors import UnsupportedSystemError

_UNIX_MODULES = ("fcntl", "resource")
"""Unix-only modules, needed to lock the data directory and to set the open file limit."""


def require_supported_system() -> None:
    """Check that a broker can run on this operating system.

    Raises:
        UnsupportedSystemError: The system is not Unix.
    """
    if any(find_spec(name) is None for name in _UNIX_MODULES):
        raise UnsupportedSystemError


def has_processes(data_dir: str) -> bool:
    """Whether a data directory has folders or a stored count for further processes."""
    try:
        names = os.listdir(f"{data_dir}/{FOLDER}")
    except OSError:
        return os.path.isdir(f"{data_dir}/{FOLDER}") or os.path.islink(f"{data_dir}/{FOLDER}")
    return any(each.isdigit() or each == "layout.json" for each in names)
