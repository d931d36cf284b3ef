"""Loaded by the interpreter of a broker whose clock is set by libfaketime, before anything else.

``time.sleep`` calls ``clock_nanosleep`` with a deadline on the monotonic clock. Under libfaketime,
that deadline is read on the faked wall clock. The call then fails with EINVAL or sleeps for a year.
``select`` it leaves alone.
"""

from __future__ import annotations

import select
import time
from typing import SupportsFloat, SupportsIndex


def _sleep(seconds: SupportsFloat | SupportsIndex) -> None:
    select.select((), (), (), float(seconds))


time.sleep = _sleep
