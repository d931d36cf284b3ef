"""The facts behind the health endpoints, for one broker or for all processes of a host."""

from __future__ import annotations

from itertools import starmap
from typing import TYPE_CHECKING

from streambus_broker.config.processes import FOLDER, split_node_id
from streambus_broker.status.absent_processes import with_absent
from streambus_broker.telemetry.health import Component, Health, ProcessState, combine_health

if TYPE_CHECKING:
    from streambus_broker.http.view import BrokerView

_TIMEOUT_S = 2.0


def assess(broker: BrokerView, *, with_replicas: bool) -> tuple[Health, list[str]]:
    """Return a broker's health and, if asked, the names of its replicas that are not in sync."""
    node = broker.node
    return broker.health(), [
        f"{each.topic}[{each.partition}]"
        for each in (node.replicas.values() if with_replicas else ())
        if node.config.node_id not in each.record.proven
    ]


async def assess_host(
    broker: BrokerView, *, with_replicas: bool = False
) -> tuple[Health, list[str]]:
    """Return the result of `assess` for all processes behind this broker's HTTP port."""
    node = broker.node
    if broker.call_supervisor is None:
        health, behind = assess(broker, with_replicas=with_replicas)
        if absent := with_absent(node.state, node.config.node_id, ()):
            remedy = f"mount or restore the folder {FOLDER}/, and restart the service"
            health = combine_health({0: health}, absent, remedy)
        return health, behind
    answers = await broker.call_supervisor("gather", _TIMEOUT_S, "probe", with_replicas)
    states, progress = await broker.call_supervisor("states")
    healths = {
        index: Health(live, ready, uptime_ms, tuple(Component(*each) for each in components))
        for index, ((live, ready, uptime_ms, components), _) in answers.items()
    }
    healths[split_node_id(node.config.node_id)[1]] = broker.health()
    states = with_absent(node.state, node.config.node_id, starmap(ProcessState, states))
    combined = combine_health(healths, states, progress)
    return combined, [name for _, behind in answers.values() for name in behind]
