"""Synchronizes queues from the source: their first unfinished offsets, and their settings. Pure.

Rules:
    1. A queue stays a queue. Its offsets never reach a consumer group.
    2. An offset passes a failed record only once a forced promotion would keep its dead letter.
    3. An offset moves backwards, after a redrive or a reset, unless local members have finished
       records since it was copied.
    4. The source may direct dead letters and results only into topics that its link copies.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.config.scoped import (
    GROUP,
    QUEUE_SETTINGS,
    level_of_scoped_key,
    parse_scoped_setting,
)
from streambus_broker.config.table import format_setting
from streambus_broker.controller.scoped_settings import check_values
from streambus_broker.coordinators.group import share
from streambus_broker.errors import ConfigError, SettingError
from streambus_broker.links.planner import origin_of
from streambus_protocol import NO_OFFSET, LinkOffset, LinkQueue

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.state import ClusterState
    from streambus_broker.coordinators.entries import Entry
    from streambus_broker.coordinators.shard import Group

DEAD_LETTER_TOPIC = "dead_letter_topic"
_TARGETS = DEAD_LETTER_TOPIC, "results"


def source_queue(
    state: ClusterState, group: Group, topic_ids: Mapping[int, bytes]
) -> LinkQueue | None:
    """Describe a queue's partitions among ``topic_ids``, which is keyed by partition id."""
    offsets = tuple(
        LinkOffset(group.name, topic, topic_ids[key], partition, start_offset, (), "", -1)
        for key, (topic, partition, _, start_offset, *_) in group.queues.items()
        if key in topic_ids
    )
    if not offsets or group.value is None:
        return None
    stored = state.scoped_settings.get(GROUP, group.name)
    texts = {key: format_setting(stored[key]) for key in QUEUE_SETTINGS if key in stored}
    return LinkQueue(group.name, group.value.group_type, texts, offsets)


def limit_offsets(
    queue: LinkQueue,
    ends: Mapping[tuple[bytes, int], int],
    released: Mapping[tuple[str, str, bytes, int], int] | None,
) -> LinkQueue:
    """Limit a queue to the copied records.

    Args:
        queue: The source's queue.
        ends: The end of each copy, by the source's topic id and the partition.
        released: The offsets that rule 2 allows, by their first four fields; None for no limit.
    """
    offsets = []
    for each in queue.offsets:
        if (end := ends.get((each.topic_id, each.partition))) is not None:
            allowed = end if released is None else released.get(each[:4], NO_OFFSET)
            offsets.append(each._replace(offset=min(each.offset, end, allowed)))
    return queue._replace(offsets=tuple(offsets))


def setting_changes(
    state: ClusterState, group: Group, queue: LinkQueue
) -> dict[str, int | bool | str | None]:
    """The settings to copy; none unless all topics of the local queue follow the same source."""
    link = _link_of(state, queue.offsets[0].topic)
    topics = state.topics.keys() & {each.topic for each in group.queues.values()}
    origin = origin_of(state, queue.offsets[0].topic)
    for name in topics:
        if state.topics[name].read_only_copy is None or origin_of(state, name) != origin:
            return {}
    stored, changes = state.scoped_settings.get(GROUP, group.name), {}
    for key in QUEUE_SETTINGS:
        with suppress(SettingError):  # a value of a later release
            value = parse_scoped_setting(GROUP, key, queue.settings.get(key))
            is_foreign = key in _TARGETS and value and _link_of(state, str(value)) != link
            if value != stored.get(key) and not is_foreign:
                changes[key] = value
    if not _may_store_results(state, {**stored, **changes}):  # the other settings must still arrive
        changes.pop("results", None)
        changes |= {"results": None} if "results" in stored else {}
    return changes


def _may_store_results(state: ClusterState, values: Mapping[str, int | bool | str | None]) -> bool:
    """Whether the controller would accept the setting ``results`` among a queue's values."""
    try:
        check_values(GROUP, {key: each for key, each in values.items() if each is not None})
    except SettingError, ConfigError:
        return False
    return state.cluster.level >= level_of_scoped_key("results")


def _link_of(state: ClusterState, name: str) -> str | None:
    topic = state.topics.get(name)
    return topic.copy.link if topic and topic.copy else None


def sync_queue(
    group: Group, kind: str, offsets: Mapping[int, LinkOffset], now_ms: int
) -> list[Entry]:
    """Build the entries that copy offsets, by partition id, to a queue without members."""
    moved = []
    for partition_id, new in offsets.items():
        if (old := group.queues.get(partition_id)) is not None and old.cursor >= 0:
            totals = old.progress.totals
            was_used = totals.accepted or totals.dead_lettered or totals.given_up
            is_kept = was_used and new.offset < old.start_offset
            if is_kept or new.offset in (NO_OFFSET, old.start_offset):
                continue
        moved.append((partition_id, new.topic, new.partition, max(0, new.offset)))
    new_from = max(offsets) + 1  # partitions that are added later start at their first record
    return share.create(group, kind, (), new_from, now_ms) + share.reset(group, moved, None)
