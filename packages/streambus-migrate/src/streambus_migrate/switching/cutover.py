"""Switch consumer groups and producers to the target: check all, then switch all.

1. Run the cheap checks for every selected topic, and for every group that reads one.
2. Copy and compare the remaining records of these topics, and of the groups' other topics.
3. Apply Kafka's current settings, and move each group with its offsets on all its topics.
4. Make the selected topics writable.

If dual-write proxies are running, step 2 runs twice: they hold their requests only from the second
pass on.

A failed check leaves every topic read-only. Repeating an interrupted cutover finishes it.
"""

from __future__ import annotations

import asyncio
import functools
from dataclasses import asdict
from typing import TYPE_CHECKING

from streambus_migrate.checking.groups import was_opened_by_hand
from streambus_migrate.checking.verifier import verify_topic
from streambus_migrate.checkpoints import Checkpoint, partition_key
from streambus_migrate.copying.copier import Copier
from streambus_migrate.errors import StoppedError
from streambus_migrate.source.groups import (
    list_active_groups,
    list_groups,
    read_commits,
    report_share_groups,
)
from streambus_migrate.source.inventory import LATEST, high_watermarks, list_offsets
from streambus_migrate.switching.groups import ACTIVE, MOVED, move_group
from streambus_migrate.switching.hold import Hold
from streambus_migrate.switching.problems import Problems
from streambus_migrate.target import MigrationState, fetch_migration_state, wait_for_leader
from streambus_migrate.topics import sync_settings

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from streambus_client import TopicPartition
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan, PlannedTopic

_WRITABLE = {"importing": None}


class Cutover:
    """One cutover from Kafka to StreamBus.

    Args:
        clusters: Source and target.
        plan: The plan of the migration.
        tell: Called with a message for each step.
        dry_run: Only run the checks; change nothing.

    Attributes:
        switched: The selected topics that are cut over, by this run or earlier.
    """

    def __init__(
        self, clusters: Clusters, plan: Plan, tell: Callable[[str], None], *, dry_run: bool = False
    ) -> None:
        self.switched: list[PlannedTopic] = []
        self._opened_by_hand: set[str] = set()
        self._clusters = clusters
        self._plan = plan
        self._notify = functools.cache(tell)  # checks run twice, but report each fact once
        self._dry_run = dry_run
        self._problems = Problems()
        self._hold = Hold(clusters.checkpoints, plan, tell)
        self._planned = {topic.name: topic for topic in plan.included_topics}
        self._states: dict[str, MigrationState] = {}  # of the selected and the groups' topics
        self._opening: list[PlannedTopic] = []
        self._selected_groups: Sequence[str] = ()
        self._end_offsets: dict[tuple[str, int], int] = {}
        self._commits: dict[str, dict[tuple[str, int], tuple[int, str | None]]] = {}

    async def run(
        self, topics: Sequence[PlannedTopic], groups: Sequence[str], quiet_s: float
    ) -> Problems:
        """Switch topics with their groups, and further groups; return the failed checks.

        Args:
            topics: The topics to make writable.
            groups: Groups to move even if their producers stay with Kafka.
            quiet_s: How long the source's end offsets and group offsets must stay unchanged.

        Raises:
            SourceError, ClientError: A cluster does not respond, or refuses the caller.
        """
        self._selected_groups = groups
        for topic in topics:
            if await self._state(topic.name) is MigrationState.SWITCHED:
                self._notify(f"{topic.name}: is already cut over")
                self.switched.append(topic)
                if await was_opened_by_hand(self._clusters, topic):
                    self._opened_by_hand.add(topic.name)
            else:
                self._opening.append(topic)
        await report_share_groups(self._clusters.source, self._notify)
        watch = functools.partial(self._watch_source, quiet_s)
        await self._check()
        if self._dry_run:
            await self._run_steps(watch, self._copy, self._verify)
        elif self._opening and self._hold.has_proxies:
            await self._run_steps(self._copy, self._verify)
        if not (self._dry_run or self._problems):
            async with self._hold.holding([topic.name for topic in self._opening]):
                await self._run_steps(watch, self._copy, self._verify, self._check_source_idle)
                await self._run_steps(self._sync_settings, self._move_groups, self._open_topics)
        return self._problems

    async def _run_steps(self, *steps: Callable[[], Awaitable[None]]) -> None:
        for step in steps:
            if not self._problems:
                await step()

    def _refuse(self, subject: str, reason: str) -> None:
        self._problems.append(StoppedError(subject, reason))

    async def _state(self, name: str) -> MigrationState:
        if name not in self._states:
            admin, topic = self._clusters.admin, self._planned[name]
            self._states[name] = await fetch_migration_state(admin, self._plan, topic)
        return self._states[name]

    @property
    def _copying(self) -> list[PlannedTopic]:
        states = self._states.items()
        return [self._planned[name] for name, state in states if state is MigrationState.COPYING]

    @property
    def _partitions(self) -> list[TopicPartition]:
        return [tp for topic in self._opening for tp in topic.topic_partitions]

    # --- checks --------------------------------------------------------------------------------

    async def _check(self) -> None:
        """Run the checks that need neither a wait nor any records."""
        clusters = self._clusters
        found = await clusters.source.topics()  # all, to name the groups' unplanned topics
        await self._read_groups()
        for name, state in self._states.items():
            if state is not MigrationState.SWITCHED:
                topic = self._planned[name]
                if blocker := topic.describe_change(found.get(name)) or state.blocker:
                    self._refuse(name, blocker)
                elif len((await clusters.admin.describe_topic(name)).partitions) < topic.partitions:
                    self._refuse(name, "its copy lacks partitions: `migrate topics` adds them")
        if self._problems:
            return
        if self._opening:
            await clusters.checkpoints.check_writable()
        for topic in self._opening:
            await clusters.admin.alter_topic(topic.name, config=_WRITABLE, validate_only=True)
        await self._sync_settings(dry_run=True)
        await self._check_groups_idle()
        await self._move_groups(dry_run=True)

    async def _read_groups(self) -> None:
        """Record the offsets of the groups that move, and the states of their topics."""
        source, plan = self._clusters.source, self._plan
        opening = {topic.name for topic in self._opening} | self._opened_by_hand
        # ListGroups silently omits unauthorized groups, but a request that names one fails.
        for group in sorted({*await list_groups(source), *plan.groups} - {*plan.groups_staying}):
            commits = await read_commits(source, group)
            names = {name for name, _ in commits}
            if group not in self._selected_groups and opening.isdisjoint(names):
                continue
            self._commits[group] = {tp: at for tp, at in commits.items() if tp[0] in self._planned}
            if group not in plan.groups:
                advice = "add it to `groups` or to `groups_staying`"
                self._refuse(self._subject(group), f"group {group} is not in the plan: {advice}")
            for name in sorted(names - opening):
                if name not in self._planned:
                    self._notify(f"group {group} also reads {name}, which this plan does not move")
                elif await self._state(name) is not MigrationState.SWITCHED:
                    self._notify(f"group {group} needs `copy` running until {name} is cut over")
        for group in self._selected_groups:
            if not self._commits.get(group):
                self._refuse(group, "the group has no offsets for the migrated topics")

    def _subject(self, group: str) -> str:
        """Name the selected topic, or else the group itself, for which a group moves."""
        names = {name for name, _ in self._commits[group]}
        return next((topic.name for topic in self._opening if topic.name in names), group)

    async def _watch_source(self, quiet_s: float) -> None:
        self._end_offsets = await high_watermarks(self._clusters.source, self._partitions)
        await asyncio.sleep(quiet_s)
        await self._check_source_idle()

    async def _check_source_idle(self) -> None:
        await self._check_groups_idle()
        await self._check_topics_idle()

    async def _check_groups_idle(self) -> None:
        source, opening = self._clusters.source, {topic.name for topic in self._opening}
        active = await list_active_groups(source)
        for group, before in self._commits.items():
            # Consumers with manual assignment are not members; only their commits reveal them.
            changed = (await read_commits(source, group)).items() - before.items()
            watched = self._planned if group in self._selected_groups else opening
            if group in active or any(name in watched for (name, _), _ in changed):
                self._refuse(
                    self._subject(group),
                    f"group {group} still reads from the source: stop its members first, and wait"
                    " until their sessions expire",
                )

    async def _check_topics_idle(self) -> None:
        source = self._clusters.source
        found = await source.topics(topic.name for topic in self._opening)
        for topic in self._opening:
            if change := topic.describe_change(found.get(topic.name)):
                self._refuse(topic.name, change)
                return
        stable = await list_offsets(source, self._partitions, LATEST)
        ends = await high_watermarks(source, self._partitions)
        written = {name for (name, _), _ in ends.items() - self._end_offsets.items()}
        for name in sorted(written):
            if self._dry_run and self._hold.has_proxies:
                self._notify(f"{name}: still gets records; all its producers must use dual-write")
            else:
                self._refuse(name, "producers still write to the source: stop them first")
        for (name, number), offset in stable.items():
            if offset < ends[name, number] and name not in written:
                self._refuse(  # committed records may lie beyond it, and cannot be read yet
                    name,
                    f"partition {number} has an open transaction at offset {offset} in "
                    "the source: retry when it has ended",
                )

    async def _copy(self) -> None:
        copier = Copier(self._clusters, self._plan, self._copying, warn=self._notify)
        await (copier.check() if self._dry_run else copier.run(until_caught_up=True))
        for name, reason in copier.stopped.items():
            self._refuse(name, reason)

    async def _verify(self) -> None:
        for topic in self._copying:
            results = await verify_topic(
                self._clusters, self._plan, topic, resume=True, store=not self._dry_run
            )
            if failed := next((each for each in results if not each.matches), None):
                self._refuse(topic.name, f"partition {failed.partition}: {failed.result}")
            else:
                count = sum(each.records for each in results)
                self._notify(f"{topic.name}: {count:,} records are the same")

    # --- the switch ----------------------------------------------------------------------------

    async def _sync_settings(self, *, dry_run: bool = False) -> None:
        for topic in self._opening:
            with self._problems.collect():
                for remark in await sync_settings(self._clusters, topic, dry_run=dry_run):
                    self._notify(f"{topic.name}: {remark}")

    async def _move_groups(self, *, dry_run: bool = False) -> None:
        for group, commits in self._commits.items():
            row = await move_group(
                self._clusters, self._plan, group, commits, self._notify, dry_run=dry_run
            )
            subject, outcome = self._subject(group), row["outcome"]
            if outcome not in {MOVED, ACTIVE}:
                self._refuse(subject, f"group {group} {outcome}")
            elif not dry_run:
                self._notify(f"{subject}: group {group} {outcome}")
                if group in self._selected_groups:
                    self._notify(f"{group}: start its members on the target")

    async def _open_topics(self) -> None:
        clusters, checkpoints = self._clusters, {}
        for tp in self._partitions:
            log, end = await clusters.importer.position(tp), self._end_offsets[tp]
            if log.next_offset != end:
                self._refuse(tp.topic, f"{tp} ends at {log.next_offset}, not at {end}")
                return
            checkpoints[partition_key(log.topic_id, tp[1])] = asdict(Checkpoint(end, end, end))
        await clusters.checkpoints.put(checkpoints)
        await self._hold.confirm()
        await self._check_topics_idle()
        if self._problems:
            return
        for topic in self._opening:
            await clusters.admin.alter_topic(topic.name, config=_WRITABLE)
            self.switched.append(topic)
        for tp in self._partitions if self._hold.has_proxies else ():
            await wait_for_leader(clusters.importer, tp, importing=False)
        for topic in self._opening:
            self._notify(f"{topic.name}: cut over; start its producers and consumers on the target")
