"""The parameters of a simulated run, drawn from its seed: brokers, clients and faults.

Most runs are short and dense with faults, some are long. Each run disables half or most of the
kinds of fault, so that the rest coincide more often (swarm testing).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from streambus_broker.config.broker import BrokerConfig
from streambus_broker.testing import Faults
from tests.support.clients import ProducerProfile

if TYPE_CHECKING:
    from random import Random

ALWAYS = ("kill", "power", "isolate", "pair", "after ack")
SOMETIMES = {
    "kill": 3.0,
    "stop": 1.0,
    "power": 2.0,
    "all killed": 0.5,
    "all power": 1.0,
    "after ack": 5.0,
    "cut": 1.0,
    "isolate": 2.0,
    "pair": 1.0,
    "one way": 1.5,
    "bridge": 1.0,
    "tail": 2.0,
    "lag": 2.0,
    "seesaw": 1.0,
    "slow": 1.0,
    "pause": 2.0,
    "clock": 0.5,
    "blip": 0.5,
    "disk fails": 2.0,
    "disk full": 0.7,
    "damage": 2.0,
    "data loss": 3.0,
    "transfer": 0.7,
    "elect": 0.7,
    "reassign": 1.0,
    "vote": 0.5,
    "replace": 0.5,
    "remove": 0.3,
    "nap": 1.0,
    "late grant": 1.0,
    "handover": 1.0,
    "no route": 1.0,
    "late send": 1.0,
}
"""Fault kind → relative weight; `Nemesis` has a method for each kind."""

_COMBINED = {
    "data loss": 3.0,
    "disk full": 1.5,
    "slow disk": 1.5,
    "unequal flags": 1.5,
    "remote": 0.7,
}
_NOT_COMBINED = ("vote", "replace", "remove", "damage", *_COMBINED)
"""Combined runs keep their voters, so that a broker may lose data at any time."""

_FEW = 0.4
"""The fraction of runs with at most three fault kinds, which then recur in close succession."""
_PAIRS = 0.2
"""The fraction of runs with two replicas, where either may hold the only copy of a record."""
STEADY_S = 120.0
"""Virtual seconds of a `steady` run."""


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of one simulated run.

    Attributes:
        voters: Brokers that form the cluster; where one begins alone, the others get votes, too.
        joined: Brokers that join it.
        replication_factor: The topic's replication factor.
        partitions: The topic's number of partitions.
        writers: The producers.
        client_racks: Each consumer's rack; None reads from leaders.
        duration_s: Virtual seconds of faults.
        spacing_s: Mean time between faults.
        patience: The probability that the next fault waits for the cluster to recover.
        looks: The probability of checking the disks before a fault.
        troubles: Fault kind → weight.
        faults: The network's random faults.
        sync_s_max: How long a disk takes to sync, at most.
        session_ms: The brokers' broker_timeout_ms.
        lag_ms_max: The brokers' replica_lag_ms_max.
        memtable_bytes: The memtable size of the brokers' data trees.
        drift: The maximum relative drift of the brokers' clocks.
        scrub_interval_ms: The brokers' pause between two rounds of scrubbing.
        transaction_timeout_ms: How long a transaction may be open.
    """

    voters: int
    joined: int
    replication_factor: int
    partitions: int
    writers: tuple[ProducerProfile, ...]
    client_racks: tuple[str | None, ...]
    duration_s: float
    spacing_s: float
    patience: float
    looks: float
    troubles: dict[str, float]
    faults: Faults
    sync_s_max: float
    session_ms: int
    lag_ms_max: int
    memtable_bytes: int
    drift: float
    scrub_interval_ms: int = 1000
    transaction_timeout_ms: int = 8000

    @property
    def brokers(self) -> int:
        """How many there are in all."""
        return self.voters + self.joined


def random_shape(random: Random, duration_s: float | None = None) -> Shape:
    """Draw a shape.

    Args:
        random: The rng.
        duration_s: Virtual seconds of faults; None draws them too.
    """
    voters, joined = random.choices(
        ((3, 0), (3, 1), (3, 2), (5, 0), (1, 2)), (0.67, 0.13, 0.06, 0.06, 0.08)
    )[0]  # fmt: skip
    factor = 5 if voters + joined == 5 and random.random() < 0.4 else 3
    if random.random() < _PAIRS:
        factor = 2
    if duration_s is None:
        low, high = random.choices(((1.5, 3.5), (4, 8), (15, 20)), (0.87, 0.115, 0.015))[0]
        duration_s = random.uniform(low, high)
    if random.random() < _FEW:
        troubles = dict.fromkeys(("kill", *random.sample(list(SOMETIMES), 2)), 1.0)
    else:
        troubles = {
            kind: weight for kind, weight in SOMETIMES.items()
            if random.random() < 0.5 or kind == ALWAYS[0]
        }  # fmt: skip
    if factor == 2:
        troubles["seesaw"] = 3.0
    rough = random.random() < 0.5
    rate = random.choice((8.0, 20.0, 40.0))
    return Shape(
        voters=voters,
        joined=joined,
        replication_factor=factor,
        partitions=random.choice((1, 1, 2, 3)),
        writers=_writers(random, rate),
        client_racks=random.choice(((None,), ("r1",), ("r2",), (None, "r1"), ("r2", "r3"))),
        duration_s=duration_s,
        spacing_s=random.choice((0.1, 0.25, 0.7)),
        patience=random.choice((0.0, 0.5, 1.0)),
        looks=0.3,
        troubles=troubles,
        faults=Faults(
            latency_max_s=random.choice((0.000_5, 0.002, 0.02)),
            split_probability=0.05,
            reset_probability=0.001 if rough else 0.0,
            stall_probability=0.003 if rough else 0.0,
            stall_s_max=random.choice((0.2, 1.5)),
            silence_probability=0.000_3 if rough else 0.0,
        ),
        sync_s_max=random.choice((0.005, 0.05, 0.2)),
        session_ms=random.choice((400, 800)),
        lag_ms_max=random.choice((300, 1000)),
        memtable_bytes=random.choice((64 * 1024, 1 << 20)),
        drift=random.choice((0.0, 0.0, 0.05)),
    )


def steady(random: Random, duration_s: float | None = None) -> Shape:
    """Draw a long run with about 200 records written or read per second, and few faults."""
    drawn = random_shape(random, duration_s or STEADY_S)
    return replace(
        drawn,
        voters=3,
        joined=0,
        replication_factor=3,
        partitions=1,
        writers=tuple(ProducerProfile("all", 2.2, 70, retries=True) for _ in range(2)),
        client_racks=(drawn.client_racks[0],),
        spacing_s=5.0,
        patience=1.0,
        sync_s_max=0.05,
        session_ms=1800,
    )


def combined(random: Random, duration_s: float | None = None) -> Shape:
    """Draw a run of `combined.CombinedScenario`: few records, and many faults of disks."""
    drawn = random_shape(random, duration_s or random.uniform(1.0, 3.0))
    voters, joined, factor = random.choices(
        ((3, 0, 3), (3, 0, 2), (3, 1, 3), (5, 0, 5)), (0.82, 0.08, 0.05, 0.05)
    )[0]  # fmt: skip
    others = random.sample([kind for kind in SOMETIMES if kind not in _NOT_COMBINED], 4)
    return replace(
        drawn,
        voters=voters,
        joined=joined,
        replication_factor=factor,
        partitions=random.choice((1, 1, 2)),
        writers=(ProducerProfile("all", 6.0, random.choice((1, 4)), retries=True),),
        client_racks=drawn.client_racks[:1],
        spacing_s=random.choice((0.1, 0.3)),
        patience=random.choice((0.0, 0.3)),
        looks=0.05,
        troubles=dict.fromkeys(others, 1.0) | _COMBINED,
        sync_s_max=random.choice((0.005, 0.02, 0.05)),
        session_ms=random.choice((800, 1800)),
        scrub_interval_ms=random.choice((3_000, 600_000, 600_000)),
        transaction_timeout_ms=2000,
    )


def with_default_timing(shape: Shape) -> Shape:
    """Give the brokers their default timeouts instead of the shortened ones."""
    defaults = BrokerConfig(data_dir="/broker")
    return replace(
        shape,
        session_ms=defaults.broker_timeout_ms,
        lag_ms_max=defaults.replica_lag_ms_max,
        scrub_interval_ms=defaults.scrub_interval_ms,
    )


def _writers(random: Random, rate: float) -> tuple[ProducerProfile, ...]:
    """Three kinds of producer: with acks=1, record by record, and in batches."""
    writers = [
        ProducerProfile(1, rate, records_max=random.choice((1, 6))),
        ProducerProfile("all", rate, retries=random.random() < 0.5),
        ProducerProfile("all", rate / 2, random.choice((3, 20)), retries=random.random() < 0.7),
    ]
    return tuple(writers[: random.choice((2, 3, 3))])
