"""Chooses each partition's log among the survivors, and judges how complete it is. Pure."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from streambus_broker.controller.election import LogEnd, most_up_to_date
from streambus_broker.log.keys import ALL_PARTITIONS
from streambus_broker.partitions.remote_end import end_as_leader
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.records import RemoteLog, TopicRecord
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.recovery.survey import LogSummary, Survey


class Status(StrEnum):
    """Whether a partition keeps its acknowledged records; `report` explains each value."""

    COMPLETE = "complete"
    IN_SYNC = "in_sync"
    POSSIBLY_BEHIND = "possibly_behind"
    NO_REPLICA = "no_surviving_replica"


POSSIBLE_DATA_LOSS = (Status.POSSIBLY_BEHIND, Status.NO_REPLICA)


class PartitionPlan(NamedTuple):
    """One partition after the recovery.

    Attributes:
        topic: Its topic.
        partition: Its number in the topic.
        status: How complete its log is.
        leader: The broker whose log becomes the authoritative copy.
        replicas: The brokers that keep it.
        log: The leader's log, together with the remote log.
    """

    topic: str
    partition: int
    status: Status
    leader: int
    replicas: tuple[int, ...]
    log: LogSummary


def plan_partition(
    state: ClusterState, topic: TopicRecord, number: int, surveys: Mapping[int, Survey]
) -> PartitionPlan:
    """Choose the surviving replica that leads a partition after the recovery.

    The most up-to-date log among the replicas that may have been in sync wins. If there is no such
    replica, all surviving logs are compared.
    """
    record = topic.partitions[number]
    partition_id = record.partition_id
    logs = {each: survey.log(partition_id) for each, survey in surveys.items()}
    replicas = tuple(each for each in record.replicas if each in surveys)
    intact = [each for each in replicas if _is_intact(state, surveys[each], partition_id)]
    members = [each for each in intact if each in record.in_sync]
    if members:
        # An out-of-sync replica's records of an earlier epoch may outrank committed ones (Raft,
        # figure 8).
        current = (each for each in intact if logs[each].last_epoch >= record.leader_epoch)
        candidates = [*members, *current]
    else:
        candidates = [*intact, *replicas, *(each for each in logs if logs[each].end_offset)]
    is_stale = any(each.last_epoch > record.leader_epoch for each in logs.values())
    if (remote := state.remote_logs.get(partition_id)) is not None:
        logs = {each: _with_remote(log, remote) for each, log in logs.items()}
    if not candidates:
        leader = sorted(surveys)[partition_id % len(surveys)]
        return PartitionPlan(topic.name, number, Status.NO_REPLICA, leader, (leader,), logs[leader])
    leader = most_up_to_date([LogEnd(each, *logs[each][:2]) for each in candidates])[0]
    if is_stale or set(members).isdisjoint(record.proven):
        status = Status.POSSIBLY_BEHIND
    elif len(record.replicas) - len(intact) < state.min_in_sync(topic, number):
        status = Status.COMPLETE
    else:
        status = Status.IN_SYNC
    replicas = replicas if leader in replicas else (leader, *replicas)
    return PartitionPlan(topic.name, number, status, leader, replicas, logs[leader])


def _with_remote(log: LogSummary, remote: RemoteLog) -> LogSummary:
    epoch, end = end_as_leader(remote, log.epochs, log.last_epoch, log.end_offset)
    newest_ms = max(remote.max_timestamp_ms, log.max_timestamp_ms if end == log.end_offset else -1)
    return log._replace(last_epoch=epoch, end_offset=end, max_timestamp_ms=newest_ms)


def is_repaired(survey: Survey, partition_id: int) -> bool:
    """Whether a replica may have gaps because `storage repair` has changed it."""
    return ALL_PARTITIONS in survey.repaired or partition_id in survey.repaired


def is_current(state: ClusterState, survey: Survey) -> bool:
    """Whether a data directory is undamaged, has not been replaced, and is not an outdated copy."""
    return (
        not survey.is_damaged
        and survey.identity.storage_id == state.brokers[survey.node_id].storage_id
        and survey.stamp >= state.stamps.get(survey.node_id, 0)
    )


def _is_intact(state: ClusterState, survey: Survey, partition_id: int) -> bool:
    return is_current(state, survey) and not is_repaired(survey, partition_id)
