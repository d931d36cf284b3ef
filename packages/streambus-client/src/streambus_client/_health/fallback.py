"""Assembles a broker's status without the BROKER_STATUS request.

This fallback is needed for brokers of earlier releases, and for users who may not describe the
cluster.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from streambus_client._admin.topics import min_in_sync
from streambus_client._health.assessment import as_status
from streambus_client.errors import BrokerError, NotAllowedError
from streambus_protocol import (
    LATEST,
    BrokerCondition,
    ClusterLayout,
    ClusterMember,
    DescribeClusterRequest,
    DescribeTopicsRequest,
    ErrorCode,
    HealthRequest,
    ListOffsetsRequest,
    MetadataRequest,
    OffsetQuery,
    PartitionName,
    PartitionPlacement,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from streambus_client._network.operations import Operation
    from streambus_protocol import BrokerStatusResponse, MetadataResponse, PartitionTrouble

    _Send = Callable[[tuple[Any, ...]], Operation[Any]]


def assemble_status(send: _Send) -> Operation[tuple[BrokerStatusResponse, bool]]:
    """Build a broker's status from other requests, which are sent through ``send``.

    Return the status, and whether missing permissions have left it incomplete.
    """
    status = as_status((yield from send(HealthRequest())))
    metadata = yield from send(MetadataRequest(None))
    try:
        cluster = yield from send(DescribeClusterRequest())
        members, applied, problems = cluster.members, cluster.applied, cluster.trouble
    except NotAllowedError:
        cluster, applied, problems = None, 0, ()
        members = tuple(
            ClusterMember(each.broker_id, each.host, each.port, each.rack, 0, "alive", "none", 0, 0)
            for each in metadata.brokers
        )
    configs = yield from _configs(send, tuple(each.name for each in metadata.topics))
    placements = tuple(_placements(metadata, configs, problems))
    voters = tuple(each.broker_id for each in members if each.role == "voter")
    layout = ClusterLayout(
        metadata.cluster_id, metadata.controller, applied, voters, members, placements,
        has_links=cluster is not None,
    )  # fmt: skip
    hidden = yield from _find_hidden_records(
        send, [e for e in placements if e.leader == status.health.broker_id]
    )
    return status._replace(conditions=status.conditions + hidden, layout=layout), cluster is None


def _configs(send: _Send, topics: tuple[str, ...]) -> Operation[dict[str, dict[str, str]]]:
    """Fetch the settings of topics, omitting any that the broker does not return."""
    with suppress(BrokerError):
        response = yield from send(DescribeTopicsRequest(topics))
        return {
            name: {setting.name: setting.value for setting in topic.settings}
            for name, topic in zip(topics, response.topics, strict=False)
        }
    return {}


def _placements(
    metadata: MetadataResponse,
    configs: Mapping[str, Mapping[str, str]],
    problems: Sequence[PartitionTrouble],
) -> Iterator[PartitionPlacement]:
    moves = {(each.topic, each.partition): (each.adding, each.removing) for each in problems}
    for topic in metadata.topics:
        for each in topic.partitions:
            name = PartitionName(topic.name, each.partition)
            adding, removing = moves.get(name, ((), ()))
            count = len(each.replicas) - max(len(adding), len(removing))
            minimum = min_in_sync(configs.get(topic.name, {}), count)
            # METADATA omits fenced members, so an election may be waiting for any replica.
            in_sync = each.in_sync if each.leader >= 0 else each.replicas
            unproven = tuple(node for node in in_sync if node not in each.in_sync)
            yield PartitionPlacement(
                each.leader, each.replicas, in_sync, unproven, adding, removing, minimum, (name,)
            )


def _find_hidden_records(
    send: _Send, led: Sequence[PartitionPlacement]
) -> Operation[tuple[BrokerCondition, ...]]:
    """Find the partitions whose leader has too few replicas to confirm its end offset."""
    names = [name for e in led if len(e.in_sync) < e.min_in_sync for name in e.partitions]
    if not names:
        return ()
    response = yield from send(ListOffsetsRequest(tuple(OffsetQuery(*e, LATEST) for e in names)))
    hidden = tuple(
        name
        for name, found in zip(names, response.partitions, strict=False)
        if found.error == ErrorCode.OFFSET_NOT_AVAILABLE
    )
    return (BrokerCondition("records_hidden", "", hidden, -1),) if hidden else ()
