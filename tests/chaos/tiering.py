"""Tiered storage during the faults: the final checks read most records from a folder."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from tests.chaos.copiers import COPIES
from tests.chaos.ledger import JOURNAL
from tests.chaos.load import TOPIC

if TYPE_CHECKING:
    from collections import Counter

    from streambus_client import Admin
    from tests.chaos.brokers import Brokers

_LOCAL_BYTES, _SEGMENT_BYTES = 2048, 8192
_CAUGHT_UP_S_MAX = 60.0
FLAGS = (
    f"--tier-segment-bytes={_SEGMENT_BYTES}",
    "--tier-upload-interval-ms=3000",
    "--tier-local-delay-ms=2000",
    "--tier-delete-delay-ms=20000",
)


class Tiering:
    """Tiers the uncompacted topics, and verifies the store. It adds its counts to ``totals``."""

    def __init__(self, brokers: Brokers, directory: Path, totals: Counter[str]) -> None:
        self._brokers = brokers
        self._store = directory / "tier"
        self._totals = totals

    def start(self) -> None:
        """Start tiering; the topics must exist."""
        self._store.mkdir(mode=0o700)
        self._brokers.ask(self._start)

    def _start(self, admin: Admin) -> None:
        admin.start_tiering(str(self._store))
        for topic in (TOPIC, COPIES, JOURNAL):
            admin.alter_topic(topic, config={"local_retention_bytes": _LOCAL_BYTES})

    def verify(self) -> list[str]:
        """Check that uploads and local retention have caught up, and that no object is damaged."""
        if found := self._brokers.wait(self._unfinished, _CAUGHT_UP_S_MAX):
            return found
        program = str(Path(sys.executable).with_name("streambus")), "-b", self._brokers.address
        done = subprocess.run(
            [*program, "tier", "verify"], capture_output=True, text=True, check=False
        )
        return [f"`tier verify` failed: {done.stdout}{done.stderr}"] if done.returncode else []

    def _unfinished(self, admin: Admin) -> str | None:
        status = admin.describe_tiering()
        self._totals["remote bytes"] = sum(each.remote_bytes for each in status.partitions)
        self._totals["local bytes"] = sum(each.local_bytes for each in status.partitions)
        behind = [each for each in status.partitions if not 0 <= each.local_bytes <= _SEGMENT_BYTES]
        if status.problems or behind:
            return f"tiering has not caught up: {status.problems or behind}"
        return None
