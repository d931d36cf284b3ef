"""The two kinds of simulated run with workers: long ones, and short ones dense with faults.

Most of a long run's cost is waiting: for a session of 10 s to end, while 32 coordinators idle.
A short run has the same brokers, clients, faults and checks. Its timeouts are shorter, it has fewer
partitions, and its brokers do not scrub.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from unittest import mock

from streambus_broker.coordinators.group.sessions import MemberTimeouts
from streambus_protocol import COORDINATION_PARTITIONS

if TYPE_CHECKING:
    from collections.abc import Iterator


@dataclass(frozen=True, slots=True)
class RunProfile:
    """The sizes and times of a kind of run.

    Attributes:
        durations_s: Virtual seconds of faults; a seed draws one of them.
        spacing_s: Mean time between faults.
        lasts_s: Maximum fault durations; each fault draws one of them.
        scale: The factor for the workers' pause times, lifetimes and restart delays.
        rests: Whether the workers stop and the cluster settles before replicas are compared.
        family: The number of consecutive seeds that share a run up to its first fault.
        fetch_wait_ms: How long a broker may hold a consumer's fetch.
        workers_max: The maximum number of workers; the minimum is 2.
        burst: Records that the producer sends together.
        partitions: Partitions of each topic.
        coordinators: Partitions of the coordination log.
        shape: Fields of the drawn `Shape` that are replaced.
        constants: Constants of broker and client that are replaced, by their full names.
    """

    durations_s: tuple[float, ...]
    spacing_s: float
    lasts_s: tuple[float, ...]
    scale: float
    rests: bool
    family: int
    fetch_wait_ms: int
    workers_max: int
    burst: int
    partitions: int
    coordinators: int
    shape: dict[str, Any] = field(default_factory=dict)
    constants: dict[str, object] = field(default_factory=dict)

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Replace the constants for a while."""
        counts = {f"{each}.COORDINATION_PARTITIONS": self.coordinators for each in _COUNTING}
        with contextlib.ExitStack() as stack:
            for name, value in (counts | self.constants).items():
                stack.enter_context(mock.patch(name, value))
            yield


_COUNTING = (
    "streambus_protocol._messages.coordination",
    "streambus_protocol._messages.transactions",
    "streambus_client._producer.transactions",
    "streambus_broker.coordinators.txn.reservation",
    "streambus_broker.coordinators.topic",
)
"""The modules that know how many partitions the coordination log has."""

LONG = RunProfile(
    durations_s=(4.0, 10.0, 25.0),
    spacing_s=1.5,
    lasts_s=(0.3, 3.0, 12.0),
    scale=1.0,
    rests=True,
    family=1,
    fetch_wait_ms=100,
    workers_max=4,
    burst=1,
    partitions=5,
    coordinators=COORDINATION_PARTITIONS,
)
SHORT = RunProfile(
    durations_s=(0.3, 0.5, 0.8),
    spacing_s=0.15,
    lasts_s=(0.1, 0.3, 1.5),
    scale=0.15,
    rests=False,
    family=10,
    fetch_wait_ms=500,
    workers_max=3,
    burst=3,
    partitions=2,
    coordinators=2,
    shape={"session_ms": 800, "scrub_interval_ms": -1, "transaction_timeout_ms": 1000},
    constants={
        "streambus_broker.coordinators.group.sessions.DEFAULT_TIMEOUTS": MemberTimeouts(
            1.0, 0.3, 3.0
        ),
        "streambus_broker.coordinators.coordinator.SESSION_TIMEOUT_S": 1.0,
        "streambus_broker.coordinators.coordinator.DISCONNECT_TIMEOUT_S": 0.3,
        "streambus_broker.coordinators.coordinator.INTERVAL_S": 0.3,
        "streambus_client._consumer.membership.DISCONNECT_GRACE_S": 0.2,
        "streambus_client._group.requests.HEARTBEAT_GRACE_S": 0.3,
        "streambus_client._aio._heartbeats.COMMIT_S": 0.1,
    },
)
