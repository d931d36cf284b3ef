"""The parameters of a simulation, which follow from its seed."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of one simulation; times in simulated seconds, probabilities from 0 to 1."""

    seed: int
    voters: int
    """Voters at the beginning, 1 to 5."""
    learners: int
    seconds: float
    """The duration of fault injection, after which all faults end."""
    tick_seconds: float = 0.1
    heartbeat_ticks: int = 3
    election_ticks: int = 10
    pre_vote: bool = True
    check_quorum: bool = True
    lease_reads: bool = True
    skew_max: float = 0.04
    """The largest error of a node's clock, as a fraction of true time."""

    loss: float = 0.0
    duplication: float = 0.0
    delay_min: float = 0.001
    delay_max: float = 0.02
    straggler: float = 0.0
    """The probability that a message arrives long after later ones."""
    straggler_max: float = 3.0
    sync_max: float = 0.02
    """The maximum duration of an fsync on a healthy disk."""

    clients: int = 3
    keys: int = 3
    think_max: float = 1.2
    """The longest pause of a client between two operations."""
    burst: float = 0.0
    """The probability that a client proposes many commands at once, without waiting for them."""

    fault_mean: float = 1.0
    """The mean time between two faults."""
    weights: tuple[tuple[str, int], ...] = ()
    """The kinds of faults, and the relative frequency of each."""

    snapshot_entries: int = 50
    """Applied entries after which a node makes a snapshot."""
    retained_entries: int = 10
    """Entries before a snapshot that stay in the log."""
    snapshot_chunk_bytes: int = 64
    append_bytes_max: int = 400
    inflight_appends_max: int = 8
    uncommitted_bytes_max: int = 100_000
    durable_machine: bool = False
    """Whether the state machine survives a crash, in a slightly older state. Otherwise the log
    rebuilds it."""
    encoded: bool = False
    """Whether messages are encoded and decoded."""
    registered: bool = True
    """Whether the initial membership lists the storage ids; if not, the leader adds them."""


FAULTS = (
    "crash",
    "crash_all",
    "crash_leader",
    "partition",
    "isolate_leader",
    "one_way",
    "heal",
    "pause",
    "slow_disk",
    "clock_jump",
    "transfer",
    "member",
    "campaign",
    "wipe",
    "lossy",
)


def plan_of(seed: int) -> Plan:
    """Derive a simulation's parameters from a random seed."""
    random = Random(seed)
    pick = random.choice
    weights = {name: pick((0, 1, 1, 2, 4)) for name in FAULTS}
    weights["heal"] += 2
    weights["member"] = pick((1, 2, 4, 8))
    weights["crash_all"] = pick((0, 0, 0, 1))
    weights["wipe"] = pick((0, 0, 1))
    calm = random.random() < 0.1
    pre_vote = random.random() < 0.85
    check_quorum = pre_vote or random.random() < 0.7
    return Plan(
        seed=seed,
        voters=pick((1, 2, 3, 3, 3, 3, 4, 5, 5)),
        learners=pick((0, 0, 0, 1)),
        seconds=pick((8.0, 12.0, 16.0, 24.0, 40.0)),
        pre_vote=pre_vote,
        check_quorum=check_quorum,
        lease_reads=check_quorum,
        loss=0.0 if calm else pick((0.0, 0.01, 0.05, 0.2)),
        duplication=pick((0.0, 0.01, 0.1)),
        delay_max=pick((0.005, 0.02, 0.1, 0.3)),
        straggler=pick((0.0, 0.0, 0.01, 0.05)),
        straggler_max=pick((0.5, 3.0, 8.0)),
        sync_max=pick((0.0, 0.01, 0.05, 0.2)),
        clients=pick((1, 2, 3, 5)),
        keys=pick((1, 2, 3)),
        think_max=pick((0.3, 0.8, 2.0)),
        burst=pick((0.0, 0.02, 0.1)),
        fault_mean=pick((0.3, 0.7, 1.5, 3.0)),
        weights=tuple((name, weight) for name, weight in weights.items() if weight),
        snapshot_entries=pick((5, 15, 60, 100_000)),
        retained_entries=pick((0, 3, 20)),
        snapshot_chunk_bytes=pick((16, 64, 4096)),
        append_bytes_max=pick((40, 400, 1 << 20)),
        inflight_appends_max=pick((1, 4, 64)),
        uncommitted_bytes_max=pick((300, 100_000)),
        durable_machine=random.random() < 0.3,
        encoded=random.random() < 0.03,
        registered=random.random() < 0.8,
    )
