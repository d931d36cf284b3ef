"""Runs the steps of a restore, for a whole cluster or for individual topics."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_broker.backup.format import PackedObjects
from streambus_broker.backup.reader import read_manifests
from streambus_broker.backup.restore import restore_records
from streambus_broker.backup.restored_metadata import (
    describe_reinstated_access,
    intersect_access,
)
from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import ALL_BROKERS, BROKER
from streambus_broker.config.table import format_setting, parse_setting
from streambus_broker.config.topics import TopicSettings
from streambus_broker.controller.backup import (
    conflicting_restore_point,
    encode_for_restore,
    restore_source_tag,
    restored_epoch,
    skip_ids,
)
from streambus_broker.controller.state import ClusterState
from streambus_broker.controller.topic_defaults import (
    CREATION_TIME_SETTING,
    effective_defaults,
    filter_topic_settings,
    restored_value,
)
from streambus_broker.controller.truncations import with_truncations
from streambus_broker.errors import BackupError
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_client.errors import NotAllowedError, UnsupportedByBrokerError
from streambus_protocol import COORDINATION_TOPIC

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_broker.backup.plan import RestorePlan
    from streambus_broker.backup.repository import Repository
    from streambus_client import AsyncAdmin, AsyncImporter

_NAME_TAKEN_HINT = (
    "restore under another name with --as, or delete the existing topic first, which discards its"
    " records"
)


def select_topics(pattern: str, target: str, names: Iterable[str]) -> dict[str, str]:
    """Choose topics, and the name under which each is restored.

    Args:
        pattern: A name, in which ``*`` stands for anything: ``orders.*``.
        target: The name in the target, where ``*`` stands for the matched text; empty to keep the
            name.
        names: The topics in the backup; internal topics are never chosen.

    Raises:
        ValueError: Nothing matches, or two topics would get one name.
    """
    prefix, star, suffix = pattern.partition("*")
    regex = re.compile(re.escape(prefix) + ("(.*)" + re.escape(suffix) if star else ""))
    chosen = {
        name: target.replace("*", found[1] if star else "") if target else name
        for name in names
        if not name.startswith("__") and (found := regex.fullmatch(name))
    }
    if not chosen:
        raise ValueError(f"no topic at this restore point matches {pattern!r}")
    if len(set(chosen.values())) < len(chosen):
        raise ValueError(
            f"{len(chosen)} topics match {pattern!r}: put a * into the new name, as in 'restored.*'"
        )
    return chosen


def without_retention(plan: RestorePlan) -> RestorePlan:
    """Disable retention for a restore plan's topics, so that old records are not deleted again."""
    saved = ClusterState.decode(plan.metadata)
    for topic in plan.topics:
        if not topic.name.startswith("__"):
            overrides = {**topic.overrides, "retention_ms": -1, "retention_bytes": -1}
            saved.topics[topic.name] = replace(topic, overrides=overrides)
    topics = tuple(saved.topics[each.name] for each in plan.topics)
    return plan._replace(metadata=saved.encode(), topics=topics)


def has_tiered_topics(plan: RestorePlan) -> bool:
    """Whether a plan restores a topic with local retention."""
    return any(each.has_local_retention for each in plan.topics)


async def has_tier_store(admin: AsyncAdmin) -> bool:
    """Whether the target moves old records to tiered storage now."""
    try:
        status = await admin.describe_tiering()
    except NotAllowedError, UnsupportedByBrokerError:  # the restore's own refusal says more
        return False
    return bool(status.url) and not status.is_suspended


async def describe_later_revocations(repository: Repository, plan: RestorePlan) -> list[str]:
    """Describe the access that a plan restores although a later restore point has revoked it."""
    saved = ClusterState.decode(plan.metadata)
    newest, _ = await _latest_restore_point(repository, plan)
    return describe_reinstated_access(saved, newest)


async def with_revocations(
    repository: Repository, plan: RestorePlan
) -> tuple[RestorePlan, list[str]]:
    """Remove access that was revoked after the restore point, and describe each removal."""
    saved = ClusterState.decode(plan.metadata)
    newest, _ = await _latest_restore_point(repository, plan)
    notes = intersect_access(saved, newest)
    return plan._replace(metadata=saved.encode()), notes


async def restore_cluster(
    repository: Repository,
    plan: RestorePlan,
    admin: AsyncAdmin,
    importer: AsyncImporter,
    on_progress: Callable[[int], None],
    now_ms: int = 0,
) -> None:
    """Restore a whole backup into an empty cluster, at the time ``now_ms``.

    Raises:
        ClientError: The cluster is not empty, or refuses the data. The call may be repeated.
        BrokerError: The backup is damaged.
        OSError: The backup cannot be read.
    """
    saved = ClusterState.decode(plan.metadata)
    newest, newest_ms = await _latest_restore_point(repository, plan)
    skip_ids(saved, newest, (await admin.cluster()).cluster_id, (now_ms - newest_ms) // 1000)
    if saved.cluster.level >= Feature.TRUNCATIONS.level:
        # Running consumers may commit lost offsets.
        ends = {
            partition_id: part.end.end_offset
            for partition_id, part in plan.parts.items()
            if part.topic != COORDINATION_TOPIC  # `backup.groups` corrects that log
        }
        saved.truncations = with_truncations(
            saved.truncations, saved.topics.values(), ends, restored_epoch(saved)
        )
    await admin.begin_restore(encode_for_restore(saved, plan.time_ms))
    names = {part.topic: part.topic for part in plan.parts.values()}
    await restore_records(
        repository, plan, importer, names, whole=True, on_progress=on_progress,
        frees_space=has_tiered_topics(plan) and await has_tier_store(admin),
    )  # fmt: skip
    await admin.end_restore(plan.metadata)


async def _latest_restore_point(
    repository: Repository, plan: RestorePlan
) -> tuple[ClusterState, int]:
    """The metadata and time of the latest readable restore point, possibly the plan's own."""
    encoded, time_ms = b"", plan.time_ms
    # Later damage must not prevent this restore. A busy store must, or ids could be reused.
    with suppress(DamagedObjectError, FileNotFoundError):
        async for manifest, _ in read_manifests(repository, volumes_max=1):
            if manifest.standing is not None:
                encoded = manifest.standing.state or encoded
            for restore_point in manifest.moments:
                encoded = restore_point.state or encoded
                time_ms = max(time_ms, restore_point.time_ms)
    planned = ClusterState.decode(plan.metadata)
    newest = ClusterState.decode(encoded or plan.metadata)
    return (newest if newest.index > planned.index else planned), time_ms


async def restore_topics(
    repository: Repository,
    plan: RestorePlan,
    admin: AsyncAdmin,
    importer: AsyncImporter,
    names: dict[str, str],
    on_progress: Callable[[int], None],
) -> None:
    """Restore topics under their original or new names; other topics are unchanged.

    Raises:
        BackupError: One of the names is taken.
        ClientError, BrokerError, OSError: As for `restore_cluster`.
    """
    plan = await _skip_completed_topics(plan, admin, names)
    hosts = await _count_hosts(admin)
    for topic in plan.topics:
        config = {key: format_setting(value) for key, value in topic.overrides.items()}
        factor = min(hosts, topic.replication_factor)
        if int(config.get("min_insync_replicas", "-1")) > factor:
            del config["min_insync_replicas"]
        source = restore_source_tag(plan.time_ms, topic.name)
        await admin.create_topic(
            names[topic.name],
            partitions=len(topic.partitions),
            replication_factor=factor,
            config={**config, "importing": "true", "imported_from": source},
            if_not_exists=True,
        )
    await _apply_source_defaults(plan, admin, names)
    await restore_records(
        repository, plan, importer, names, whole=False, on_progress=on_progress,
        frees_space=has_tiered_topics(plan) and await has_tier_store(admin),
    )  # fmt: skip
    for topic in plan.topics:
        await admin.alter_topic(names[topic.name], config={"importing": None})


async def _apply_source_defaults(
    plan: RestorePlan, admin: AsyncAdmin, names: dict[str, str]
) -> None:
    """Set the source cluster's default settings on restored topics, if the target's differ."""
    saved = ClusterState.decode(plan.metadata)
    defaults = filter_topic_settings(effective_defaults(saved.settings, saved.topic_defaults))
    delay_ms_max = saved.scoped_settings.get(BROKER, ALL_BROKERS).get("default_delay_ms_max")
    for topic in plan.topics:
        present = (await admin.describe_topic(names[topic.name])).config
        config: dict[str, str | None] = {}
        for key in defaults.keys() - {CREATION_TIME_SETTING, *topic.overrides}:
            here = parse_setting(TopicSettings, key, present[key])
            if (value := restored_value(key, defaults[key], here)) != here:
                config[key] = format_setting(value)
        if delay_ms_max and "delay_ms_max" not in topic.overrides:  # or jobs would run early
            config["delay_ms_max"] = format_setting(delay_ms_max)
        if config:
            await admin.alter_topic(names[topic.name], config=config)


async def _skip_completed_topics(
    plan: RestorePlan, admin: AsyncAdmin, names: dict[str, str]
) -> RestorePlan:
    """Exclude the topics that an interrupted run of this restore has already completed.

    Raises:
        BackupError: A name is taken, or has an unfinished restore from another restore point.
    """
    taken = {each.name for each in await admin.list_topics()}
    completed, is_resuming = [], False
    for topic in plan.topics:
        name, source = names[topic.name], restore_source_tag(plan.time_ms, topic.name)
        if name not in taken:
            continue
        config = (await admin.describe_topic(name)).config
        known, is_importing = config.get("imported_from") or "", config.get("importing") == "true"
        if is_importing and (other := conflicting_restore_point(known, source)):
            remedy = f"resume with --at '{other}', or delete this topic first, with its records"
            raise BackupError(
                f"topic {name!r}", "has an unfinished restore from another restore point", remedy
            )
        if known != source:
            raise BackupError(f"topic {name!r}", "exists", _NAME_TAKEN_HINT)
        if is_importing:
            is_resuming = True
        else:
            completed.append(topic.name)
    if completed and not is_resuming:
        raise BackupError(f"topic {names[completed[0]]!r}", "exists", _NAME_TAKEN_HINT)
    return _exclude_topics(plan, set(completed)) if completed else plan


def _exclude_topics(plan: RestorePlan, topics: set[str]) -> RestorePlan:
    """Take some topics and their records out of a plan."""
    parts = {key: part for key, part in plan.parts.items() if part.topic not in topics}
    objects = PackedObjects()
    for saved in plan.objects:
        if pieces := tuple(each for each in saved.pieces if each.partition_id in parts):
            objects.append(saved._replace(pieces=pieces))
    left = tuple(each for each in plan.topics if each.name not in topics)
    return plan._replace(topics=left, parts=parts, objects=objects)


async def _count_hosts(admin: AsyncAdmin) -> int:
    """The number of hosts that can take replicas now."""
    try:
        members = (await admin.describe_cluster()).members
    except NotAllowedError:  # the caller may manage topics, but not see the cluster
        return len((await admin.cluster()).brokers)
    able = (each for each in members if each.state == "alive" and each.replaced_by < 0)
    return max(1, len({each.host_id or each.node_id for each in able}))
