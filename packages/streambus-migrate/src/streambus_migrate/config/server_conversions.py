"""Conversions of broker values that need more than a unit change: directories and numbers."""

from __future__ import annotations

from streambus_migrate.config.values import (
    InvalidValueError,
    NoCounterpartError,
    integer,
    items,
)


def node_id(value: str) -> int:
    """Convert a node id: Kafka counts from 0, StreamBus from 1."""
    number = integer(value)
    if number < -1:
        raise InvalidValueError("is a negative number")
    if number == -1:
        raise NoCounterpartError("node ids are not generated; give each broker an id of 1 or more")
    return number or 1


def data_dir(value: str) -> str:
    """Choose a directory beside Kafka's: the two brokers must never share a directory."""
    directories = items(value)
    if not directories:
        raise InvalidValueError("names no directory")
    if len(directories) > 1:
        raise NoCounterpartError(
            "a broker has one data directory; combine the disks, or choose one"
        )
    if "\0" in directories[0]:
        raise InvalidValueError("holds a NUL character")
    if directories[0].startswith("~"):  # Kafka does not expand it, and StreamBus would
        directories[0] = "./" + directories[0]
    return directories[0].rstrip("/") + "-streambus"


def unlimited_bytes(value: str) -> int:
    """Convert a byte limit for which any negative number means unlimited."""
    number = integer(value)
    if number < 0:
        raise NoCounterpartError("there is always a limit; the default is kept")
    return number
