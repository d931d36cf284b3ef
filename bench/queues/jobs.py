"""The job that ``streambus worker`` and Celery both run."""

from __future__ import annotations

import json
import os
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streambus_client import Record

JOURNAL_VARIABLE = "BENCH_JOURNAL"


@cache
def _journal() -> int:
    return os.open(os.environ[JOURNAL_VARIABLE], os.O_WRONLY | os.O_APPEND)


def compute(steps: int) -> None:
    """Hold the GIL for a number of steps, and add a byte to the journal."""
    total = 0
    for step in range(steps):
        total += step * step
    os.write(_journal(), b".")


def handle(record: Record[bytes, bytes]) -> None:
    """Run a job whose arguments are JSON, as Celery's are."""
    compute(*json.loads(record.value))
