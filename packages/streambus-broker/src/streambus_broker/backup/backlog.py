"""Decides whether a new backup saves new records before the backlog on the brokers' disks. Pure.

Such records are uploaded twice, so this must not keep a slow backup from ever finishing.
"""

from __future__ import annotations

from streambus_protocol import NamedTuple

WINDOW_S = 10.0
"""The time over which the progress is measured."""
_WINDOWS_LEFT_MIN = 3  # a shorter copy soon yields an exact restore point
_SPEED_FACTOR_MIN = 3  # two uploads of each new record, and a margin


class Progress(NamedTuple):
    """The offsets that were copied in order or appended in one window, and those that are left."""

    copied: int
    appended: int
    left: int


def wants_tails(progress: Progress, *, has_tails: bool) -> bool:
    """Whether new records should be saved as tails during the next window."""
    copied, appended, left = progress
    if has_tails:
        return copied > appended or not appended
    return 0 < _SPEED_FACTOR_MIN * appended <= copied < left / _WINDOWS_LEFT_MIN
