"""Loaded by the interpreter of every broker of a chaos run, before anything else.

Each sync takes two seconds longer while the file that ``CHAOS_SLOW_DISK`` names exists.

``time.sleep`` calls ``clock_nanosleep`` with a deadline on the monotonic clock. Under libfaketime,
that deadline is read on the faked wall clock. The call then fails with EINVAL or sleeps for a year.
``select`` it leaves alone.
"""

from __future__ import annotations

import os
import select
import time
from functools import partial
from typing import SupportsFloat, SupportsIndex


def _sleep(seconds: SupportsFloat | SupportsIndex) -> None:
    select.select((), (), (), float(seconds))


def _sync(real, descriptor: int) -> None:
    if os.path.exists(os.environ["CHAOS_SLOW_DISK"]):
        _sleep(2.0)
    real(descriptor)


if "FAKETIME_TIMESTAMP_FILE" in os.environ:
    time.sleep = _sleep
for _name in ("fsync", "fdatasync"):
    if hasattr(os, _name):
        setattr(os, _name, partial(_sync, getattr(os, _name)))
