"""Broker replacement: moves all replicas and the metadata voter role to another broker. Pure.

A replacement moves every replica of the old broker to the new one. The new broker takes the old
broker's position in each replica list, so preferred leadership moves too. If the new broker already
hosts the partition, or a third broker spreads it better over hosts and racks, the replica moves to
a third broker. No new replicas are placed on the old broker.

Once the old broker hosts no replicas, the controller transfers its voter role to the new broker and
removes the old broker (see `votes`). Until then an operator can cancel the replacement, which
reverts unfinished moves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller import election, reassignment
from streambus_broker.controller.brokers import NO_BROKER
from streambus_broker.controller.state import MetadataDelta, with_partitions
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.controller import commands as c
    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.controller.state import ClusterState


class Move(NamedTuple):
    """A partition and its target replicas."""

    topic: str
    number: int
    record: PartitionRecord
    target: tuple[int, ...]


def plan(state: ClusterState, old_id: int, new_id: int) -> list[Move]:
    """Choose a target for every replica of a broker.

    Raises:
        RefusedError: Either broker is unknown, the new broker cannot accept replicas, or a
            replica could only move to a host that already holds its partition.
    """
    old, new = state.broker(old_id), state.broker(new_id)
    if old_id == new_id:
        raise _invalid_request(f"broker {old_id} cannot replace itself; name another one")
    if not new.can_lead or not new.accepts_replicas:
        raise _invalid_request(
            f"broker {new_id} cannot take over: it is not registered, is in maintenance, or is"
            " being replaced itself"
        )
    if old.replaced_by not in (NO_BROKER, new_id):
        raise _invalid_request(
            f"broker {old_id} is being replaced by {old.replaced_by}; cancel that first"
        )
    if any(each.replaced_by == old_id for each in state.brokers.values()):
        raise _invalid_request(f"broker {old_id} is replacing another broker; cancel that first")
    placer = state.placer(state.eligible_brokers - {old_id})
    host_count = placer.domains.host_count
    moves = []
    for name, number, record in hosted_partitions(state, old_id):
        current = reassignment.target_replicas(record)
        if old_id not in current:
            continue  # the replica is already being removed
        rest = tuple(each for each in current if each != old_id)
        fresh = placer.substitute(rest, new_id)
        if fresh is None or host_count((*rest, fresh)) < host_count(current):
            holder, unit = ("", "broker") if fresh is None else ("the host of ", "host")
            raise _invalid_request(
                f"{holder}broker {new_id} holds {name}[{number}] already, and there is no other"
                f" {unit} that could take it over from {old_id}; add one, or lower the replication"
                " factor"
            )
        target = tuple(fresh if each == old_id else each for each in current)
        moves.append(Move(name, number, record, target))
    return moves


def begin(state: ClusterState, command: c.ReplaceBroker) -> MetadataDelta:
    """Start replacing a broker.

    Repeating the command also moves any replicas that the old broker has gained in the meantime.

    Raises:
        RefusedError: The replacement is not possible; `plan` lists the reasons.
    """
    changed: dict[str, dict[int, PartitionRecord]] = {}
    moves = plan(state, command.old_id, command.new_id)
    for name, number, record, target in moves:
        overrides = state.replication_settings(state.topics[name])
        moved = reassignment.begin(record, target, state.electable(), overrides)
        changed.setdefault(name, {})[number] = moved
    old = state.broker(command.old_id)._replace(replaced_by=command.new_id)
    topics = tuple(
        with_partitions(state.topics[name], records) for name, records in changed.items()
    )
    return MetadataDelta(topics, brokers=(old,), result=len(moves))


def plan_cancellation(state: ClusterState, old_id: int) -> list[Move]:
    """Return the partition reassignments that undo a broker replacement.

    Raises:
        RefusedError: The broker is unknown, or not being replaced.
    """
    if state.broker(old_id).replaced_by == NO_BROKER:
        raise RefusedError(ErrorCode.NO_REASSIGNMENT, f"broker {old_id} is not being replaced")
    return [
        Move(name, number, record, _original_replicas(record, old_id))
        for name, number, record in hosted_partitions(state, old_id)
        if old_id in record.removing
    ]


def cancel(state: ClusterState, command: c.CancelReplace) -> MetadataDelta:
    """Cancel a replacement.

    Raises:
        RefusedError: The broker is unknown, or is not being replaced.
    """
    changed: dict[str, dict[int, PartitionRecord]] = {}
    moves = plan_cancellation(state, command.old_id)
    for name, number, record, before in moves:
        ordered = record._replace(replicas=(*before, *record.adding))
        changed.setdefault(name, {})[number] = reassignment.cancel(
            election.with_in_sync(ordered, record.in_sync),
            state.electable(),
            state.replication_settings(state.topics[name]),
        )
    old = state.broker(command.old_id)._replace(replaced_by=NO_BROKER)
    topics = tuple(
        with_partitions(state.topics[name], records) for name, records in changed.items()
    )
    return MetadataDelta(topics, brokers=(old,), result=len(moves))


def _original_replicas(record: PartitionRecord, old_id: int) -> tuple[int, ...]:
    """Return a partition's replica list as it was before the broker replacement began."""
    original = reassignment.original_replicas(record)
    back = tuple(
        old_id if each in record.adding else each for each in reassignment.target_replicas(record)
    )
    return back if sorted(back) == sorted(original) else original


def hosted_partitions(
    state: ClusterState, broker_id: int
) -> Iterator[tuple[str, int, PartitionRecord]]:
    """The partitions that a broker holds."""
    for topic in state.topics.values():
        for number, record in enumerate(topic.partitions):
            if broker_id in record.replicas:
                yield topic.name, number, record


def _invalid_request(problem: str) -> RefusedError:
    return RefusedError(ErrorCode.INVALID_REQUEST, problem)
