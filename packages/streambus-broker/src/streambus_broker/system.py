"""Checks that the operating system has what a broker needs."""

from __future__ import annotations

from importlib.util import find_spec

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
