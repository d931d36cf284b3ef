"""The invariant of health: whenever clients cannot write or read for long, health says so."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

from streambus_client import Admin, Security
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    import threading
    from collections.abc import Iterator

    from tests.chaos.ledger import Ledger
    from tests.chaos.load import Load

_LOOK_S = 3.0


class Client(NamedTuple):
    """A client that has work to do.

    Attributes:
        name: Its name in reports.
        needs: The attribute of the health that speaks for it: ``can_write`` or ``can_read``.
        progress: How many records it has written or read.
    """

    name: str
    needs: str
    progress: int


class HealthMonitor:
    """Asks for the cluster's health while any client makes no progress.

    Args:
        limit_s: How long a client may stall while health denies it.

    Attributes:
        problems: The violations, by client.
        reported: How many responses confirmed a stall.
        unreported_s_max: The longest stall that health denied throughout.
    """

    def __init__(self, limit_s: float) -> None:
        self.problems: dict[str, str] = {}
        self.reported = 0
        self.unreported_s_max = 0.0
        self._limit_s = limit_s
        self._denied_since_s: dict[Client, float] = {}

    def run(self, load: Load, ledger: Ledger, address: str, stop: threading.Event) -> None:
        """Watch until told to stop."""
        before: set[Client] = set()
        while not stop.wait(_LOOK_S):
            now, now_s = set(_busy_clients(load, ledger)), time.monotonic()
            stalled, before = now & before, now
            self.observe(stalled, _reported_capabilities(address) if stalled else set(), now_s)

    def observe(self, stalled: set[Client], claims: set[str], now_s: float) -> None:
        """Compare the stalled clients with the attributes of the health that are true."""
        denied = {each for each in stalled if each.needs in claims}
        self.reported += denied != stalled
        self._denied_since_s = {each: self._denied_since_s.get(each, now_s) for each in denied}
        for (name, needs, _), since_s in self._denied_since_s.items():
            for_s = now_s - since_s
            self.unreported_s_max = max(self.unreported_s_max, for_s)
            if for_s > self._limit_s:
                self.problems[name] = f"{name} stalled for {for_s:.0f} s while health said {needs}"


def _busy_clients(load: Load, ledger: Ledger) -> Iterator[Client]:
    for sender in load.senders:
        yield Client(f"producer {sender.number}", "can_write", sender.acknowledged)
        for number, reader in enumerate(load.readers):
            if (count := len(reader.seen.get(sender.number, ()))) < sender.end_offset:
                yield Client(f"reader {number} of partition {sender.number}", "can_read", count)
    yield Client("the ledger's writer", "can_write", len(ledger.committed))
    if ledger.committed and ledger.committed[-1] not in ledger.seen:
        yield Client("the ledger's reader", "can_read", len(ledger.seen))


def _reported_capabilities(address: str) -> set[str]:
    try:
        with Admin(address, request_timeout_ms=10_000, security=Security.chosen()) as admin:
            health = admin.cluster_health()
    except ClientError:  # that reports an outage, too
        return set()
    return {each for each in ("can_write", "can_read") if getattr(health, each)}


def hides_outage(admin: Admin) -> str | None:
    """A check for times in which no write can succeed."""
    health = admin.cluster_health()
    if health.can_write or health.can_lose_broker or not health.problems:
        return f"health hides the outage: {health}"
    return None


def unhealthy(admin: Admin) -> str | None:
    """A check for times without a fault."""
    health = admin.cluster_health()
    if health.can_write and health.can_read and health.can_lose_broker:
        return None
    return f"health still reports {health.problems + health.warnings}"
