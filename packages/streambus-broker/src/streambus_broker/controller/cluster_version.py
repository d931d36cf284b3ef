"""The cluster version ("level"), which gates the commands and formats in use. Pure.

An upgrade has two steps. First a rolling restart installs the new release. The level is unchanged,
so each broker can still be downgraded. Then the level is raised, once every broker supports it.
From then on, releases that do not support the level are refused.

Source: CockroachDB's cluster version, and etcd-io/etcd#11689 (members of mixed versions that
diverged silently).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.state import MetadataDelta
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.controller import commands as c
    from streambus_broker.controller.state import ClusterState


def highest_supported(state: ClusterState) -> int:
    """The highest cluster level (metadata version) that all brokers, even offline, support."""
    levels = [each.level_max for each in state.brokers.values()]
    return max(min(levels, default=state.cluster.level), state.cluster.level)


def check_upgrade(state: ClusterState, level: int) -> None:
    """Check that the cluster's metadata version can be upgraded to ``level``.

    Raises:
        RefusedError: The level is below the current level, or a broker does not support it.
    """
    current = state.cluster.level
    if level < current:
        raise RefusedError(
            ErrorCode.INVALID_REQUEST,
            f"the cluster is at level {current}, which is never lowered: an earlier release could"
            " not read what was written since; restore a backup instead",
        )
    lacking = sorted(each.broker_id for each in state.brokers.values() if each.level_max < level)
    if lacking and level > current:
        noun = "broker" if len(lacking) == 1 else "brokers"
        raise RefusedError(
            ErrorCode.UNSUPPORTED_VERSION,
            f"level {level} needs a newer release on {noun} {', '.join(map(str, lacking))};"
            " install it there and restart, or remove brokers that do not come back",
        )


def set_level(state: ClusterState, command: c.SetLevel) -> MetadataDelta:
    """Increase the cluster level (the metadata version), after validation by `check_upgrade`."""
    check_upgrade(state, command.level)
    if command.level == state.cluster.level:
        return MetadataDelta()
    return MetadataDelta(cluster=state.cluster._replace(level=command.level))


def check_broker(state: ClusterState, command: c.RegisterBroker) -> None:
    """Check that a broker supports the level of the cluster.

    Raises:
        RefusedError: Its release is too old, or too new.
    """
    level = state.cluster.level
    if command.level_min <= level <= command.level_max:
        return
    remedy = (
        "install a newer release there"
        if command.level_max < level
        else "upgrade one release at a time, and end each with `streambus cluster upgrade"
        " --finalize`"
    )
    raise RefusedError(
        ErrorCode.UNSUPPORTED_VERSION,
        f"broker {command.broker_id} supports metadata of level {command.level_min} to"
        f" {command.level_max}, and the cluster is at level {level}: {remedy}",
    )
