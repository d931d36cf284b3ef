"""Replay of a metadata log of format 1, which release d22ac96 wrote. Pure, and frozen.

That release encoded three commands differently, and applied several by other rules: leader epochs
began at 0, and the minimum of in-sync replicas was computed in another way. Its entries must
produce the state that they produced then. Otherwise the in-sync changes that follow them are
refused, and a replica without the committed records can be elected.

A cluster is at `LEVEL` from the first registration of format 1, or from a snapshot of that format,
until the first registration of a later release. During that period, `evaluate` applies the old
release's rules. Brokers of the two formats never form one quorum, so no entry of format 1 follows
that registration.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgpack

from streambus_broker.controller import (
    broker_replacement,
    election,
    reassignment,
    state_machine,
    topics,
)
from streambus_broker.controller import commands as c
from streambus_broker.controller.brokers import NO_BROKER
from streambus_broker.controller.state import MetadataDelta, with_partitions
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, pack_value

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.records import PartitionRecord, TopicRecord
    from streambus_broker.controller.state import ClusterState, PartitionRef

LEVEL = 0
_NEXT_LEVEL = 1
_REGISTER_KIND, _REGISTER_FIELDS = 2, 8
_BROKERS_FIELD = {20: 5, 21: 4}
"""The index of the obsolete broker list in CreateTopic and AlterTopic, by command number."""


def convert(state: ClusterState, data: bytes) -> bytes:
    """Convert a command of format 1 to today's encoding; return any other data unchanged."""
    if state.cluster.level > _NEXT_LEVEL:
        return data
    try:
        version, kind, *row = msgpack.unpackb(data, use_list=False)
        if kind == _REGISTER_KIND and len(row) == _REGISTER_FIELDS:
            row[-2:] = LEVEL, LEVEL
        elif kind in _BROKERS_FIELD and isinstance(row[_BROKERS_FIELD[kind]], tuple):
            del row[_BROKERS_FIELD[kind]]
        else:
            return data
    except TypeError, ValueError, IndexError, msgpack.UnpackException:
        return data  # the decoder reports it
    return pack_value([version, kind, *row])


def evaluate(state: ClusterState, index: int, command: c.Command) -> MetadataDelta:
    """Compute the changes of a converted command, by the rules of the release that wrote it.

    Raises:
        RefusedError: The command is rejected, and the state is unchanged.
    """
    level = state.cluster.level
    if isinstance(command, c.RegisterBroker):
        if command.level_max == LEVEL and level <= _NEXT_LEVEL:
            return _register(state, index, command)
        if level == LEVEL:
            cluster = state.cluster._replace(level=_NEXT_LEVEL)
            changes = state_machine.evaluate(replace(state, cluster=cluster), index, command)
            return changes._replace(cluster=cluster)
    elif level == LEVEL and type(command) in _RULES:
        return _RULES[type(command)](state, command)
    return state_machine.evaluate(state, index, command)


def _upgrading_error() -> RefusedError:
    return RefusedError(ErrorCode.INVALID_REQUEST, "the metadata is being upgraded; try again")


def _min_in_sync(record: PartitionRecord, topic: TopicRecord) -> int:
    count = len(record.replicas) - len(record.removing)
    chosen = topic.overrides.get("min_insync_replicas", -1)
    return count // 2 + 1 if chosen in (-1, 0, 1) else min(int(chosen), count)


def _with_changed(
    state: ClusterState, changed: dict[str, dict[int, PartitionRecord]]
) -> tuple[TopicRecord, ...]:
    return tuple(with_partitions(state.topics[name], records) for name, records in changed.items())


# --- brokers -----------------------------------------------------------------------------------


def _register(state: ClusterState, index: int, command: c.RegisterBroker) -> MetadataDelta:
    # The checks and the broker's record are today's; only the partitions changed differently.
    empty = replace(state, cluster=state.cluster._replace(level=_NEXT_LEVEL), topics={})
    checked = replace(command, level_min=_NEXT_LEVEL, level_max=_NEXT_LEVEL)
    changes = state_machine.evaluate(empty, index, checked)
    [broker] = changes.brokers
    known, electable = state.brokers.get(broker.broker_id), state.electable(broker)

    def change(placed: PartitionRef) -> PartitionRecord:
        record = placed.record
        if broker.broker_id not in record.replicas:
            return record
        if known is not None and known.storage_id != broker.storage_id:
            record = election.with_in_sync(record, set(record.in_sync) - {broker.broker_id})
        if record.leader == broker.broker_id:
            return election.with_leader(record, election.choose_leader(record, electable))
        return election.ensure_leader(record, electable)

    cluster = state.cluster._replace(level=LEVEL)
    return changes._replace(topics=state.map_partitions(change), cluster=cluster)


def _change_broker(
    state: ClusterState, broker: BrokerRecord, shrink: Callable[..., PartitionRecord] | None
) -> MetadataDelta:
    electable = state.electable(broker)

    def change(placed: PartitionRef) -> PartitionRecord:
        record = placed.record
        if broker.broker_id not in record.replicas:
            return record
        led = election.ensure_leader(record, electable)
        minimum = _min_in_sync(record, placed.topic)
        return led if shrink is None else shrink(led, {broker.broker_id}, minimum)

    return MetadataDelta(state.map_partitions(change), brokers=(broker,))


def _fence(state: ClusterState, command: c.FenceBroker) -> MetadataDelta:
    broker = state.registered_broker(command.broker_id, command.epoch)
    return _change_broker(state, broker._replace(fenced=True), election.shrink_isr)


def _leave(state: ClusterState, command: c.LeaveBroker) -> MetadataDelta:
    broker = state.registered_broker(command.broker_id, command.epoch)
    return _change_broker(state, broker._replace(leaving=True), election.shrink_isr)


def _set_read_only(state: ClusterState, command: c.SetReadOnly) -> MetadataDelta:
    broker = state.registered_broker(command.broker_id, command.epoch)
    shrink = election.remove_followers_from_isr if command.on else None
    return _change_broker(state, broker._replace(read_only=command.on), shrink)


# --- topics ------------------------------------------------------------------------------------


def _first_epoch(partitions: Iterable[PartitionRecord]) -> tuple[PartitionRecord, ...]:
    return tuple(record._replace(leader_epoch=0) for record in partitions)


def _create_topic(state: ClusterState, command: c.CreateTopic) -> MetadataDelta:
    if command.replication_factor == -1:
        count = state.placer(state.brokers).factor_max
        command = replace(command, replication_factor=min(3, max(1, count)))
    changes = topics.create(state, command)
    created = (replace(each, partitions=_first_epoch(each.partitions)) for each in changes.topics)
    return changes._replace(topics=tuple(created))


def _alter_topic(state: ClusterState, command: c.AlterTopic) -> MetadataDelta:
    topic = state.topic(command.name)
    # New partitions got as many replicas as partition 0, including replicas being removed.
    counted = with_partitions(topic, {0: topic.partitions[0]._replace(removing=())})
    changes = topics.alter(replace(state, topics=state.topics | {topic.name: counted}), command)
    [altered] = changes.topics
    added = _first_epoch(altered.partitions[len(topic.partitions) :])
    return changes._replace(topics=(replace(altered, partitions=topic.partitions + added),))


# --- leaders and in-sync sets ------------------------------------------------------------------


def _elect(state: ClusterState, command: c.ElectLeaders) -> MetadataDelta:
    electable, alive = state.electable(), state.live_brokers
    for name, number in command.partitions or ():
        state.partition(name, number)
    chosen = None if command.partitions is None else set(command.partitions)

    def change(placed: PartitionRef) -> PartitionRecord:
        record = placed.record
        if chosen is not None and (placed.topic.name, placed.number) not in chosen:
            return record
        leader = election.choose_leader(record, electable)
        if command.unclean and leader < 0 and record.leader < 0:
            leader = next((each for each in record.replicas if each in alive), -1)
            record = record._replace(in_sync=(leader,)) if leader >= 0 else record
        stays = (
            leader in (-1, record.leader)
            or (record.leader >= 0 and leader not in electable.able)
            or (record.leader in electable.able and leader != record.replicas[0])
        )
        return record if stays else election.with_leader(record, leader)

    return MetadataDelta(state.map_partitions(change), result=0)


def _apply_isr_change(state: ClusterState, command: c.AlterInSync) -> PartitionRecord:
    record, topic = state.partition(command.topic, command.partition), state.topic(command.topic)
    wanted = dict(command.members)
    if (
        (record.leader, record.leader_epoch) != (command.leader, command.leader_epoch)
        or record.partition_epoch != command.partition_epoch
        or command.leader not in wanted
        or not wanted.keys() <= set(record.replicas)
        or not all(
            state.registered_broker(broker_id, epoch).is_isr_eligible
            for broker_id, epoch in command.members
            if broker_id not in record.in_sync
        )
    ):
        raise _upgrading_error()
    electable, minimum = state.electable(), _min_in_sync(record, topic)
    grown = election.with_in_sync(record, {*wanted, *record.in_sync})
    altered = election.shrink_isr(grown, set(record.in_sync) - wanted.keys(), minimum)
    done = _finish_move(state, topic, altered._replace(partition_epoch=record.partition_epoch + 1))
    if done.leader in electable.able:
        return done
    read_only = [each.broker_id for each in state.brokers.values() if each.read_only]
    return election.remove_followers_from_isr(
        election.ensure_leader(done, electable), read_only, minimum
    )


def _alter_in_sync(state: ClusterState, command: c.AlterInSync) -> MetadataDelta:
    altered = _apply_isr_change(state, command)
    return MetadataDelta(_with_changed(state, {command.topic: {command.partition: altered}}))


def _alter_in_syncs(state: ClusterState, command: c.AlterInSyncs) -> MetadataDelta:
    changed: dict[str, dict[int, PartitionRecord]] = {}
    for name, number, partition_id, leader_epoch, partition_epoch, members in command.wanted:
        one = c.AlterInSync(name, number, command.leader, leader_epoch, partition_epoch, members)
        with contextlib.suppress(RefusedError):
            is_same = state.partition(name, number).partition_id == partition_id
            if is_same and number not in changed.get(name, ()):
                altered = _apply_isr_change(state, one)
                changed.setdefault(name, {})[number] = altered
    return MetadataDelta(_with_changed(state, changed))


# --- reassignments -----------------------------------------------------------------------------


def _with_replicas(
    record: PartitionRecord,
    replicas: tuple[int, ...],
    adding: tuple[int, ...] = (),
    removing: tuple[int, ...] = (),
) -> PartitionRecord:
    epoch = record.partition_epoch + 1
    moved = record._replace(
        replicas=replicas, adding=adding, removing=removing, partition_epoch=epoch
    )
    return election.with_in_sync(moved, record.in_sync)


def _keeps_min_isr(topic: TopicRecord, before: PartitionRecord, after: PartitionRecord) -> bool:
    return len(after.in_sync) >= min(_min_in_sync(after, topic), len(before.in_sync))


def _finish_move(
    state: ClusterState, topic: TopicRecord, record: PartitionRecord
) -> PartitionRecord:
    if not (record.adding or record.removing) or not set(record.adding) <= set(record.in_sync):
        return record
    done = _with_replicas(record, reassignment.target_replicas(record))
    if not _keeps_min_isr(topic, record, done):
        return record
    return election.ensure_leader(done, state.electable())


def _move(
    state: ClusterState, name: str, record: PartitionRecord, target: tuple[int, ...] | None
) -> PartitionRecord:
    """Begin a reassignment; without a target, cancel the one in progress."""
    topic, settled = state.topics[name], reassignment.original_replicas(record)
    if target is not None:
        adding = tuple(each for each in target if each not in settled)
        removing = tuple(each for each in settled if each not in target)
        moved = _with_replicas(record, (*target, *removing), adding, removing)
    elif record.adding or record.removing:
        moved = _with_replicas(record, settled)
    else:
        raise _upgrading_error()
    if not _keeps_min_isr(topic, record, moved):
        raise _upgrading_error()
    return _finish_move(state, topic, election.ensure_leader(moved, state.electable()))


def _reassign(state: ClusterState, command: c.Reassign) -> MetadataDelta:
    changed: dict[str, dict[int, PartitionRecord]] = {}
    for name, number, target in command.moves:
        record = changed.get(name, {}).get(number) or state.partition(name, number)
        if target is not None:
            reassignment.check_target(target, state.brokers)
        changed.setdefault(name, {})[number] = _move(state, name, record, target)
    return MetadataDelta(_with_changed(state, changed))


def _set_factor(state: ClusterState, command: c.SetReplicationFactor) -> MetadataDelta:
    topic, placer = state.topic(command.topic), state.placer(state.eligible_brokers)
    if not 1 <= command.factor <= placer.factor_max:
        raise _upgrading_error()
    changed = {}
    for number, record in enumerate(topic.partitions):
        now = reassignment.target_replicas(record)
        target = placer.extend(now, command.factor, number)[: command.factor]
        if record.leader in now and record.leader not in target:
            target = (*target[:-1], record.leader)
        changed[number] = _move(state, topic.name, record, target)
    return MetadataDelta((with_partitions(topic, changed),))


def _replace_broker(state: ClusterState, command: c.ReplaceBroker) -> MetadataDelta:
    changed: dict[str, dict[int, PartitionRecord]] = {}
    for name, number, record, target in broker_replacement.plan(state, command):
        changed.setdefault(name, {})[number] = _move(state, name, record, target)
    old = state.broker(command.old_id)._replace(replaced_by=command.new_id)
    return MetadataDelta(_with_changed(state, changed), brokers=(old,))


def _cancel_replace(state: ClusterState, command: c.CancelReplace) -> MetadataDelta:
    changed: dict[str, dict[int, PartitionRecord]] = {}
    for name, number, record, before in broker_replacement.plan_cancellation(state, command.old_id):
        ordered = record._replace(replicas=(*before, *record.adding))
        ordered = election.with_in_sync(ordered, record.in_sync)
        changed.setdefault(name, {})[number] = _move(state, name, ordered, None)
    old = state.broker(command.old_id)._replace(replaced_by=NO_BROKER)
    return MetadataDelta(_with_changed(state, changed), brokers=(old,))


_RULES: dict[type, Callable[[ClusterState, Any], MetadataDelta]] = {
    c.FenceBroker: _fence,
    c.LeaveBroker: _leave,
    c.SetReadOnly: _set_read_only,
    c.CreateTopic: _create_topic,
    c.AlterTopic: _alter_topic,
    c.ElectLeaders: _elect,
    c.AlterInSync: _alter_in_sync,
    c.AlterInSyncs: _alter_in_syncs,
    c.Reassign: _reassign,
    c.SetReplicationFactor: _set_factor,
    c.ReplaceBroker: _replace_broker,
    c.CancelReplace: _cancel_replace,
}
