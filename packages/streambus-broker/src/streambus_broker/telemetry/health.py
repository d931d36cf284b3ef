"""The health of each component of a broker. Pure.

``live`` means that the event loop is running. ``ready`` means that the broker can serve requests.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

LOOP_LAG_DEGRADED_S = 1.0
_HUNG_S = 10 * LOOP_LAG_DEGRADED_S
_STATUSES = ("ok", "degraded", "failed")
RECORDS = "records"
_NON_CRITICAL = (RECORDS, "backup", "links")
"""Components that may fail while the broker still serves all other requests."""


class HealthInputs(NamedTuple):
    """The facts from which a broker's health is judged.

    Attributes:
        uptime_ms: Time since the data port opened.
        serving: Whether the data port is open.
        closing: Whether the shutdown has begun.
        storage_error: The last write error; None if writes succeed.
        storage_is_final: Whether only a restart can clear the storage error.
        damage: Corruption that no other broker could repair, with the remedy; or None.
        loop_lag_s: The maximum event loop lag of the last few seconds.
        loop_turned_s_ago: Time since the event loop was last seen running.
        connections: Open connections.
        connections_max: The connection limit.
        offline_partitions: Partitions without a leader.
        cluster_problem: Why the broker cannot participate in the cluster, or None.
        untold: Describes a partition whose transaction marker is overdue, or None.
        failing_jobs: The error of each failing background job, by name.
        security_problems: Problems with certificates and the audit log.
        security_remarks: Findings for ``security check``, which must not hold up an upgrade.
        backup_problem: Why the backup that this broker coordinates is blocked, or None.
        link_problem: Why a link is stalled on this broker, or None.
    """

    uptime_ms: int
    serving: bool
    closing: bool
    storage_error: str | None
    storage_is_final: bool
    loop_lag_s: float
    loop_turned_s_ago: float
    connections: int
    connections_max: int
    offline_partitions: int
    cluster_problem: str | None = None
    untold: str | None = None
    failing_jobs: Mapping[str, str] = MappingProxyType({})
    security_problems: tuple[str, ...] = ()
    damage: str | None = None
    backup_problem: str | None = None
    link_problem: str | None = None
    security_remarks: tuple[str, ...] = ()


class Component(NamedTuple):
    """One component's health; ``status`` is ``ok``, ``degraded`` or ``failed``."""

    name: str
    status: str
    reason: str | None


class Health(NamedTuple):
    """The result of a health check."""

    live: bool
    ready: bool
    uptime_ms: int
    components: tuple[Component, ...]


def evaluate_health(facts: HealthInputs) -> Health:
    """Derive a broker's health from its facts."""
    components = (
        _network(facts),
        _storage(facts),
        Component(RECORDS, "ok" if facts.damage is None else "failed", facts.damage),
        _loop(facts),
        _partitions(facts),
        _background(facts),
        _security(facts),
        _cluster(facts),
        _transactions(facts),
        Component("backup", "failed" if facts.backup_problem else "ok", facts.backup_problem),
        Component("links", "failed" if facts.link_problem else "ok", facts.link_problem),
    )
    live = facts.loop_turned_s_ago < _HUNG_S
    ready = live and all(e.status != "failed" or e.name in _NON_CRITICAL for e in components)
    return Health(live, ready, facts.uptime_ms, components)


class ProcessState(NamedTuple):
    """The supervisor's view of a process that should be running.

    Attributes:
        process: Its index on the host.
        node_id: Its broker's id.
        crashes: How often it has ended unexpectedly.
        silent_s: For how long it has been running without answering.
        is_absent: Whether it cannot start, because its folder is missing or empty.
    """

    process: int
    node_id: int
    crashes: int = 0
    silent_s: float = 0.0
    is_absent: bool = False


def combine_health(
    healths: Mapping[int, Health], states: Sequence[ProcessState], progress: str
) -> Health:
    """Derive a host's health: each component has its worst status in any process.

    A crashed process leaves the host live, because the supervisor restarts it. A hung one does not.

    Args:
        healths: The health of the processes that answered, by index; at least one.
        states: The processes that should be running.
        progress: The remaining work of a change in the number of processes, or empty.
    """
    components = []
    for parts in zip(*(each.components for each in healths.values()), strict=True):
        status = max((each.status for each in parts), key=_STATUSES.index)
        first = {e.reason: i for i, e in sorted(zip(healths, parts, strict=True), reverse=True)}
        reasons = sorted(f"process {index}: {reason}" for reason, index in first.items() if reason)
        components.append(Component(parts[0].name, status, "; ".join(reasons) or None))
    missing = [each for each in states if each.process not in healths]
    reasons = [
        f"process {each.process} {'has no data folder' if each.is_absent else 'does not answer'}"
        for each in missing
    ]
    if progress and (not missing or any(each.is_absent for each in missing)):
        reasons.append(progress)  # it has the remedy for a missing folder
    status = "failed" if missing else "degraded" if progress else "ok"
    components.append(Component("processes", status, "; ".join(reasons) or None))
    live = all(e.live for e in healths.values()) and all(e.silent_s < _HUNG_S for e in missing)
    ready = not missing and all(each.ready for each in healths.values())
    return Health(live, ready, max(each.uptime_ms for each in healths.values()), tuple(components))


def _network(facts: HealthInputs) -> Component:
    if facts.closing:
        return Component("network", "failed", "the broker is shutting down")
    if not facts.serving:
        return Component("network", "failed", "the data port is not open")
    if facts.connections >= facts.connections_max:
        return Component("network", "degraded", f"all {facts.connections_max} connections in use")
    return Component("network", "ok", None)


def _storage(facts: HealthInputs) -> Component:
    if facts.storage_error is None:
        return Component("storage", "ok", None)
    remedy = "restart the broker" if facts.storage_is_final else "resumes by itself"
    return Component("storage", "failed", f"{facts.storage_error} ({remedy})")


def _loop(facts: HealthInputs) -> Component:
    if facts.loop_lag_s >= LOOP_LAG_DEGRADED_S:
        return Component("event_loop", "degraded", f"lagged by {facts.loop_lag_s:.1f} s")
    return Component("event_loop", "ok", None)


def _partitions(facts: HealthInputs) -> Component:
    if facts.offline_partitions:
        reason = f"{facts.offline_partitions} partitions have no leader"
        return Component("partitions", "degraded", reason)
    return Component("partitions", "ok", None)


def _background(facts: HealthInputs) -> Component:
    if facts.failing_jobs:
        reasons = "; ".join(f"{name}: {why}" for name, why in facts.failing_jobs.items())
        return Component("background", "degraded", reasons)
    return Component("background", "ok", None)


def _security(facts: HealthInputs) -> Component:
    status = "degraded" if facts.security_problems else "ok"
    return Component(
        "security", status, "; ".join(facts.security_problems + facts.security_remarks) or None
    )


def _transactions(facts: HealthInputs) -> Component:
    return Component("transactions", "ok" if facts.untold is None else "degraded", facts.untold)


def _cluster(facts: HealthInputs) -> Component:
    status = "ok" if facts.cluster_problem is None else "failed"
    return Component("cluster", status, facts.cluster_problem)
