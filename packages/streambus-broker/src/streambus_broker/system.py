"""Checks that the operating system has what a broker needs."""

from __future__ import annotations

from importlib.util import find_spec

from streambus_broker.errors import UnsupportedSystemError

_UNIX_MODULES = ("fcntl", "resource")
"""For the lock on the data directory, and for the limit on open files."""


def require_supported_system() -> None:
    """Return if a broker can run here.

    Raises:
        UnsupportedSystemError: The system is not Unix.
    """
    if any(find_spec(name) is None for name in _UNIX_MODULES):
        raise UnsupportedSystemError
