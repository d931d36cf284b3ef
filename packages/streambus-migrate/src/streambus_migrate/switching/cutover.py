"""Switch consumer groups or producers to the target, once `verify` passes.

Making the target topic writable is the last step. First, the source topic must have stopped
receiving writes, the copy must have every record unchanged, and its groups must have moved.
Otherwise the topic stays read-only.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_migrate.checking.verifier import verify_topic
from streambus_migrate.checkpoints import Checkpoint
from streambus_migrate.copying.copier import Copier
from streambus_migrate.errors import StoppedError
from streambus_migrate.source.groups import committed_offsets, list_groups, report_share_groups
from streambus_migrate.source.inventory import LATEST, high_watermarks, list_offsets
from streambus_migrate.switching.groups import ACTIVE, MOVED, move_group
from streambus_migrate.target import MigrationState, fetch_migration_state

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan, PlannedTopic

_ACTIVE_GROUP_STATES = {
    "Stable", "PreparingRebalance", "CompletingRebalance", "Assigning", "Reconciling", "NotReady",
}  # fmt: skip


class Cutover:
    """A cutover from Kafka to StreamBus.

    Call `record_baseline` first, then `switch_topic` for each topic or `switch_group` for each
    group.

    Every method raises SourceError or ClientError if a cluster does not respond, and may be
    repeated afterwards.

    Args:
        clusters: Source and target.
        plan: The plan of the migration.
        tell: Called with a message for each step.
    """

    def __init__(self, clusters: Clusters, plan: Plan, tell: Callable[[str], None]) -> None:
        self._clusters = clusters
        self._plan = plan
        self._notify = tell
        self._end_offsets: dict[tuple[str, int], int] = {}
        self._committed: dict[str, dict[tuple[str, int], int]] = {}

    async def record_baseline(self, topics: Sequence[PlannedTopic], quiet_s: float) -> None:
        """Record the source's end offsets and group offsets, then wait for ``quiet_s`` seconds.

        The cutover later checks that these offsets have not changed.
        """
        source = self._clusters.source
        partitions = [
            tp for topic in topics for tp in topic.topic_partitions if tp in source.leaders
        ]
        self._end_offsets = await high_watermarks(source, partitions)
        # ListGroups silently omits unauthorized groups, but a request that names one fails.
        for group in sorted({*await list_groups(source), *self._plan.groups}):
            if group not in self._plan.groups_staying:
                self._committed[group] = await committed_offsets(source, group)
        await report_share_groups(source, self._notify)
        await asyncio.sleep(quiet_s)

    async def switch_topic(self, topic: PlannedTopic) -> None:
        """Make a copied topic writable.

        Raises:
            StoppedError: A cutover check failed; the topic stays read-only.
        """
        clusters = self._clusters
        if (
            await fetch_migration_state(clusters.admin, self._plan, topic)
            is MigrationState.SWITCHED
        ):
            self._notify(f"{topic.name}: is already cut over")
            return
        await self._check_source_idle(topic)
        await self._copy_and_verify(topic)
        for group, offsets in self._committed.items():
            if not offsets.keys().isdisjoint(topic.topic_partitions):
                await self._move_group(topic.name, group, {topic.name})
        for tp in topic.topic_partitions:
            log, end = await clusters.importer.position(tp), self._end_offsets[tp]
            if log.next_offset != end:
                raise StoppedError(topic.name, f"{tp} ends at {log.next_offset}, not at {end}")
            await clusters.checkpoints.save(log.topic_id, tp[1], Checkpoint(end, end, end))
        await self._check_source_idle(topic)
        await clusters.admin.alter_topic(topic.name, config={"importing": None})
        self._notify(f"{topic.name}: cut over; start its producers and consumers on the target")

    async def switch_group(self, group: str) -> None:
        """Move a consumer group to the target, while producers continue writing to Kafka.

        Raises:
            StoppedError: A cutover check failed; the group has to stay with Kafka.
        """
        names = {name for name, _ in self._committed.get(group, ())}
        topics = [topic for topic in self._plan.included_topics if topic.name in names]
        if not topics:
            raise StoppedError(group, "the group has no offsets for the migrated topics")
        for topic in topics:
            if (
                await fetch_migration_state(self._clusters.admin, self._plan, topic)
                is not MigrationState.SWITCHED
            ):
                await self._copy_and_verify(topic)
        await self._move_group(group, group, {topic.name for topic in topics})
        self._notify(f"{group}: start its members on the target")

    async def _check_source_idle(self, topic: PlannedTopic) -> None:
        source = self._clusters.source
        if change := topic.describe_change((await source.topics([topic.name])).get(topic.name)):
            raise StoppedError(topic.name, change)
        stable = await list_offsets(source, topic.topic_partitions, LATEST)
        ends = await high_watermarks(source, topic.topic_partitions)
        if not ends.items() <= self._end_offsets.items():
            raise StoppedError(topic.name, "producers still write to the source: stop them first")
        for tp, end in ends.items():
            if stable[tp] < end:  # committed records may lie beyond it, and cannot be read yet
                raise StoppedError(
                    topic.name,
                    f"partition {tp[1]} has an open transaction at offset {stable[tp]} in "
                    "the source: retry when it has ended",
                )

    async def _copy_and_verify(self, topic: PlannedTopic) -> None:
        copier = Copier(self._clusters, self._plan, [topic], warn=self._notify)
        await copier.run(until_caught_up=True)
        for name, reason in copier.stopped.items():
            raise StoppedError(name, reason)
        results = await verify_topic(self._clusters, self._plan, topic)
        for result in results:
            if not result.matches:
                raise StoppedError(topic.name, f"partition {result.partition}: {result.result}")
        self._notify(
            f"{topic.name}: {sum(each.records for each in results):,} records are the same"
        )

    async def _move_group(self, subject: str, group: str, topics: Collection[str]) -> None:
        source = self._clusters.source
        if group not in self._plan.groups:
            advice = "add it to `groups` or to `groups_staying`"
            raise StoppedError(subject, f"group {group} is not in the plan: {advice}")
        # Consumers with manual assignment are not group members; only their commits reveal them.
        changed = (await committed_offsets(source, group)).items() - self._committed[group].items()
        commits = any(name in topics for (name, _), _ in changed)
        if commits or (await list_groups(source)).get(group) in _ACTIVE_GROUP_STATES:
            problem = f"group {group} still reads from the source: stop its members first"
            raise StoppedError(subject, problem)
        outcome = (await move_group(self._clusters, group, topics, self._notify))["outcome"]
        if outcome not in {MOVED, ACTIVE}:
            raise StoppedError(subject, f"group {group} {outcome}")
        self._notify(f"{subject}: group {group} {outcome}")
