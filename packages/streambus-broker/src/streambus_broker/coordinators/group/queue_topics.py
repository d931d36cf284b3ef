"""Keeps a queue attached to its topics while partitions are added, deleted and re-created. Pure.

Rules:
    1. ``auto_offset_reset`` applies to the partitions that a topic has when the queue begins to
       read it. Every later partition of that name starts at offset 0.
    2. The state of a deleted partition is *closed*: its unfinished records count as expired, and
       only its totals are kept. Its leader reports them, because only it knows the log's end.
    3. A re-created topic takes over those totals. Otherwise they expire like a group's offsets.

Every function returns the entries to store, and leaves the state unchanged.

Source: KAFKA-20742 (added partitions start at 0).
"""

from __future__ import annotations

from operator import add
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import Entry, QueueValue, group_key, queue_key
from streambus_broker.coordinators.group.membership import deleted_partitions
from streambus_broker.coordinators.group.share import count_unfinished
from streambus_protocol import SHARE_KIND

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.coordinators.group.membership import TopicCatalog
    from streambus_broker.coordinators.shard import Group
    from streambus_protocol import QueueTotals


def follow(group: Group, catalogue: TopicCatalog, wanted: Iterable[str]) -> list[Entry]:
    """Add the new partitions of a queue's topics, before it begins to read the ``wanted`` ones."""
    assert group.value is not None
    new_from = group.value.new_from or catalogue.next_partition_id
    topics = {each.topic for each in group.queues.values()}
    changed = {
        each.partition_id: QueueValue(name, each.partition, 0, 0)
        for name in sorted(topics)
        for each in catalogue.topics.get(name, ())
        if each.partition_id >= new_from and each.partition_id not in group.queues
    }
    entries = []
    for partition_id in sorted(deleted_partitions(group, catalogue)):
        old = group.queues[partition_id]
        if old.closed_ms and (partitions := catalogue.topics.get(old.topic)):
            entries.append(Entry(queue_key(group.name, partition_id), None))
            successor = partitions[old.partition % len(partitions)].partition_id
            if any(old.totals) and (new := changed.get(successor) or group.queues.get(successor)):
                changed[successor] = _add_totals(new, old)
    entries += (Entry(queue_key(group.name, part), value) for part, value in changed.items())
    if group.value.group_type == SHARE_KIND and not topics.issuperset(wanted):
        # As in Kafka, `auto_offset_reset` also applies to a topic that is younger than the group.
        new_from = max(new_from, catalogue.next_partition_id)
    if new_from != group.value.new_from:
        entries.append(Entry(group_key(group.name), group.value._replace(new_from=new_from)))
    return entries


def _add_totals(new: QueueValue, old: QueueValue) -> QueueValue:
    """Add a closed partition's totals. A leader that has loaded the state must load it again."""
    totals, expired_ms = map(add, new.totals, old.totals), max(new.expired_ms, old.expired_ms)
    return new._replace(totals=tuple(totals), expired_ms=expired_ms, token=0, sequence=0)


def close(group: Group, partition_id: int, final: QueueTotals | None, now_ms: int) -> list[Entry]:
    """Reduce a deleted partition's state to its totals.

    Without its leader's ``final`` totals, the records that the queue had not read stay uncounted.
    """
    value = group.queues[partition_id]
    stored = value.progress.totals
    if final is None:
        lost = count_unfinished(group, partition_id, value.cursor)
        final = stored._replace(expired=stored.expired + lost)
    aborted = final.dead_lettered - stored.dead_lettered  # their transaction has not committed
    final = final._replace(dead_lettered=stored.dead_lettered, expired=final.expired + aborted)
    expired_ms = now_ms if final.expired > stored.expired else value.expired_ms
    closed = QueueValue(*value[:2], totals=final, expired_ms=expired_ms, sequence=now_ms)
    key = queue_key(group.name, partition_id)
    return [Entry(key, None), Entry(key, closed)]  # the tombstone deletes the pages
