"""Roll back to Kafka: make a topic read-only, copy its new records back, and move its groups.

Only a topic imported from this Kafka topic is rolled back, and only from its cutover offset.
Imported records therefore never return to their source.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from streambus_client import TopicPartition
from streambus_client.errors import BrokerError
from streambus_migrate.checking.groups import target_offsets
from streambus_migrate.checking.verifier import verify_tail
from streambus_migrate.errors import StoppedError
from streambus_migrate.source.groups import commit_offsets, committed_offsets
from streambus_migrate.source.inventory import high_watermarks
from streambus_migrate.switching.reverse_copy import ReverseCopy
from streambus_migrate.target import MigrationState, fetch_migration_state, rollback_marker
from streambus_protocol import SHARE_KIND, ErrorCode

if TYPE_CHECKING:
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan, PlannedTopic

MOVED_BACK, ACTIVE_IN_SOURCE = "moved back", "has members in the source: stop them, and repeat this"
_FENCE_ATTEMPTS, _FENCE_PAUSE_S = 300, 0.1


async def open_reverse_copies(clusters: Clusters, topic: PlannedTopic) -> list[ReverseCopy]:
    """Open a reverse copy for each partition of a topic. Nothing is written.

    Raises:
        StoppedError: Kafka's topic has changed since the cutover, or has too few partitions.
        SourceError, ClientError: One of the clusters does not respond.
    """
    count = len((await clusters.admin.describe_topic(topic.name)).partitions)
    source_topic = (await clusters.source.topics([topic.name])).get(topic.name)
    if source_topic is None or source_topic.topic_id.hex() != topic.id:
        raise StoppedError(topic.name, "it was deleted in the source")
    if len(source_topic.partitions) < count:
        raise StoppedError(topic.name, f"it now has {count} partitions: add them in Kafka, too")
    partitions = [TopicPartition(topic.name, number) for number in range(count)]
    ends = await high_watermarks(clusters.source, partitions)
    return [await ReverseCopy.open(clusters, tp, ends[tp]) for tp in partitions]


class Rollback:
    """One rollback: call `read_groups`, then `roll_back_topic` for each topic, then `move_groups`.

    Every method raises SourceError or ClientError if a cluster does not respond. A new rollback
    continues where a failed or killed one ended.

    Args:
        clusters: Source and target.
        plan: The plan of the migration.
        dry_run: Only count the records; change nothing.
        accept_loss: Continue even if the target has deleted records that Kafka lacks.

    Attributes:
        share_groups: The topics of each of the target's share groups, which are not moved back.
    """

    def __init__(self, clusters: Clusters, plan: Plan, *, dry_run: bool, accept_loss: bool) -> None:
        self.share_groups: dict[str, set[str]] = {}
        self._clusters = clusters
        self._plan = plan
        self._dry_run = dry_run
        self._accept_loss = accept_loss
        self._committed: dict[tuple[str, int], dict[str, int]] = {}
        self._offsets_to_commit: dict[str, dict[tuple[str, int], int]] = {}

    async def read_groups(self) -> None:
        """Record the offsets of the target's groups, including groups created after the cutover."""
        admin = self._clusters.admin
        await admin.describe_cluster()  # fails for a user who may not see all groups
        for group in await admin.list_groups():
            if group.name not in self._plan.groups_staying:
                for tp, offset in (await target_offsets(admin, group.name)).items():
                    if group.kind == SHARE_KIND:  # a commit would create a consumer group
                        self.share_groups.setdefault(group.name, set()).add(tp[0])
                    else:
                        self._committed.setdefault(tp, {})[group.name] = offset

    async def roll_back_topic(self, topic: PlannedTopic) -> list[dict[str, Any]]:
        """Copy a topic's new records back to Kafka.

        The result has a report row for each partition that may have new records.

        Raises:
            StoppedError: Records cannot be copied back. The topic stays writable if this was
                detected in advance.
        """
        state = await fetch_migration_state(self._clusters.admin, self._plan, topic)
        if state is MigrationState.FOREIGN:
            raise StoppedError(topic.name, state.blocker)
        if state is MigrationState.COPYING and not self._dry_run:  # only consumers may have moved
            for tp in topic.topic_partitions:
                for group, offset in self._committed.get(tp, {}).items():
                    self._offsets_to_commit.setdefault(group, {})[tp] = offset
        if state in {MigrationState.COPYING, MigrationState.MISSING}:
            return []
        copies = await open_reverse_copies(self._clusters, topic)
        admin, origin = self._clusters.admin, self._plan.provenance(topic)
        if not self._accept_loss:
            policy = (await admin.describe_topic(topic.name)).config["cleanup_policy"]
            for copy in copies:
                copy.check_complete()
                if state is MigrationState.SWITCHED and "compact" in policy:
                    await copy.check_deletions()
        if self._dry_run:
            return [
                _report_row(copy) | {"to bring back": await copy.count_remaining()}
                for copy in copies
            ]
        config = {"importing": True, "imported_from": rollback_marker(origin)}
        await admin.alter_topic(topic.name, config=config)
        rows = [await self._roll_back_partition(copy) for copy in copies]
        if await self._logs_match(topic, copies):  # copying from Kafka may resume
            await admin.alter_topic(topic.name, config={"imported_from": origin})
        return rows

    async def _logs_match(self, topic: PlannedTopic, copies: list[ReverseCopy]) -> bool:
        """Whether Kafka preserved the offsets and timestamps; LogAppendTime replaces timestamps."""
        if any(copy.checkpoint.offset_delta for copy in copies):
            return False
        for copy in copies:
            result = await verify_tail(self._clusters, topic, copy.tp.partition, "tail")
            if result.difference_count:
                return False
        return True

    async def _roll_back_partition(self, copy: ReverseCopy) -> dict[str, Any]:
        await self._fence(copy.tp)
        copied = await copy.copy_back(accept_loss=self._accept_loss)
        if copy.checkpoint.position < copy.log.next_offset:
            raise StoppedError(
                copy.tp.topic,
                f"partition {copy.tp.partition} has an open transaction at offset "
                f"{copy.checkpoint.position} on the target: retry when it has ended",
            )
        groups = self._committed.get(copy.tp, {})
        translated = await copy.translate_offsets(groups.values())
        for group, offset in groups.items():
            self._offsets_to_commit.setdefault(group, {})[copy.tp] = translated[offset]
        return _report_row(copy) | {
            "brought back": copied,
            "source end": copy.checkpoint.source_end,
        }

    async def _fence(self, tp: TopicPartition) -> None:
        """Wait until the partition's leader on the target rejects writes from producers.

        The check sends an empty import request, which the leader accepts only once the topic is
        read-only for producers.
        """
        importer = self._clusters.importer
        for _ in range(_FENCE_ATTEMPTS):
            end = (await importer.position(tp)).next_offset
            try:
                await importer.append(tp, start=end, end=end)
            except BrokerError as error:
                if error.code != ErrorCode.TOPIC_NOT_IMPORTING:
                    raise
                await asyncio.sleep(_FENCE_PAUSE_S)
            else:
                return
        raise StoppedError(tp.topic, f"partition {tp.partition} still accepts writes")

    async def move_groups(self) -> list[dict[str, Any]]:
        """Commit the groups' offsets in Kafka, without rewinding; skip active groups."""
        source, rows = self._clusters.source, []
        for group, offsets in sorted(self._offsets_to_commit.items()):
            source_offsets = await committed_offsets(source, group)
            ahead = {tp: at for tp, at in offsets.items() if at > source_offsets.get(tp, -1)}
            done = not ahead or await commit_offsets(source, group, ahead)
            outcome = MOVED_BACK if done else ACTIVE_IN_SOURCE
            rows.append({"group": group, "outcome": outcome, "partitions": len(ahead) * done})
        return rows


def _report_row(copy: ReverseCopy) -> dict[str, Any]:
    return {"partition": str(copy.tp), "cut at": copy.checkpoint.cut, "end": copy.log.next_offset}
