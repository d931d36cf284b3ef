"""Conversions of broker values that need more than a unit change: directories and numbers."""

from __future__ import annotations

from streambus_migrate.config.values import (
    InvalidValueError,
    NoCounterpartError,
    integer,
    items,
)


def node_id(value: str) -> int:
    """Convert a broker's number: Kafka counts from 0, StreamBus from 1."""
    number = integer(value)
    if number < -1:
        raise InvalidValueError("is a negative number")
    if number == -1:
        raise NoCounterpartError("numbers are not handed out; give each broker one from 1 on")
    return number or 1


def data_dir(value: str) -> str:
    """Name a directory beside Kafka's: the two must never share one."""
    directories = items(value)
    if not directories:
        raise InvalidValueError("names no directory")
    if len(directories) > 1:
        raise NoCounterpartError("a broker has one data directory; join the disks, or choose one")
    if "\0" in directories[0]:
        raise InvalidValueError("holds a NUL character")
    return directories[0].rstrip("/") + "-streambus"


def unlimited_bytes(value: str) -> int:
    """Convert a byte limit for which any negative number means unlimited."""
    number = integer(value)
    if number < 0:
        raise NoCounterpartError("there is always a limit; the default is kept")
    return number
