"""Repeat the steps of a migration until the selected topics are cut over.

Each round updates the plan, creates new topics, keeps the copy running, verifies the new records
and rehearses the cutover. If nothing blocks it and the operator agrees, the round cuts over. The
next round finds every topic cut over and ends the session, unless a new topic has appeared.
"""

from __future__ import annotations

import asyncio
import functools
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

from streambus_client.errors import (
    BrokerUnreachableError,
    ClientError,
    InvalidSettingError,
    InvalidTopicError,
    TopicNotFoundError,
)
from streambus_migrate.checking.meter import Meter
from streambus_migrate.checking.stranded import describe_stranded
from streambus_migrate.checking.unplanned import record_target_topics
from streambus_migrate.checking.verifier import verify_topics
from streambus_migrate.copies import find_copies
from streambus_migrate.errors import (
    PlanError,
    RegistryError,
    SourceError,
    SourceLostError,
    SourceRefusalError,
    StoppedError,
)
from streambus_migrate.guided.follower import Follower
from streambus_migrate.planning import find_related_groups, read_group_topics
from streambus_migrate.source.groups import list_active_groups
from streambus_migrate.switching.cutover import Cutover
from streambus_migrate.switching.hold import Hold
from streambus_migrate.switching.late_groups import describe_groups_left
from streambus_migrate.switching.problems import Problems
from streambus_migrate.target import MigrationState, fetch_migration_states
from streambus_migrate.topics import create_target_topic
from streambus_protocol.kafka import KafkaErrorCode

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_migrate.clusters import Clusters
    from streambus_migrate.guided.access import Access
    from streambus_migrate.guided.selection import Selection
    from streambus_migrate.plan import Plan, PlannedTopic

_ROUND_S = 2.0
_REHEARSAL_INTERVAL_S_MAX = 60.0
"""A rehearsal holds the proxies' producers twice, so it gets rarer while nothing changes."""


class Operator(Protocol):
    """The person or script that runs the migration."""

    def tell(self, message: str) -> None:
        """Show a message."""

    def show_blockers(self, blockers: Sequence[StoppedError], progress: str) -> None:
        """Show what keeps the topics from switching, and withdraw an open question."""

    def agrees(self, topics: Sequence[str], remarks: Sequence[str]) -> bool:
        """Ask whether to cut these topics over, without waiting; return whether they have agreed.

        An agreement counts once.
        """


@dataclass(frozen=True, slots=True)
class Steps:
    """The options of the single steps.

    Attributes:
        bytes_per_s: The read rate limit of the copy, and of its verification; 0 for unlimited.
        quiet_s: How long Kafka must get no direct writes before a cutover.
        accept_loss: Switch even if a group would miss records.
        access: Copies ACLs and quotas; None to leave them out.
        copy_schemas: Copies new schemas. It runs in a thread.
        save_plan: Called with each plan that differs from the plan file.
    """

    bytes_per_s: int
    quiet_s: float
    accept_loss: bool
    access: Access | None
    copy_schemas: Callable[[], None]
    save_plan: Callable[[Plan], None]


class Outcome(NamedTuple):
    """A finished migration.

    Attributes:
        plan: The last plan.
        groups: The groups that read its topics.
        still_in_kafka: The topics that are not cut over, by each of those groups that reads any.
        left_behind: A description of the records, groups and proxies that still use Kafka.
    """

    plan: Plan
    groups: list[str]
    still_in_kafka: dict[str, list[str]]
    left_behind: list[str]


class Session:
    """One run of `migrate run`."""

    def __init__(
        self, clusters: Clusters, selection: Selection, plan: Plan, steps: Steps, operator: Operator
    ) -> None:
        self._clusters = clusters
        self._selection = selection
        self._plan = plan
        self._steps = steps
        self._operator = operator
        self._tell_once = functools.cache(operator.tell)
        self._follower = Follower(steps.bytes_per_s, operator.tell)
        self._created: dict[str, PlannedTopic] = {}
        self._has_extras = False  # ACLs, quotas and schemas
        self._left_behind: list[str] = []
        self._rehearsed: tuple[object, ...] = ()  # what the last rehearsal depended on
        self._rehearsal_interval_s = _ROUND_S
        self._rehearsal_due_s = 0.0
        self._problems = Problems()
        self._remarks: list[str] = []

    async def run(self) -> Outcome:
        """Work until all topics are cut over. After the first round, outages only delay that.

        Raises:
            MigrateError, ClientError: A cluster refuses a step, or does not respond at the start.
        """
        outcome = None
        is_first = True
        try:
            while outcome is None:
                try:
                    outcome = await self._run_round()
                except (SourceError, ClientError) as error:
                    may_be_wrong_address = is_first and not isinstance(error, SourceRefusalError)
                    if may_be_wrong_address or not _is_transient(error):
                        raise
                    await self._wait([StoppedError("a cluster", str(error))])
                is_first = False
            return outcome
        finally:
            await self._follower.close()

    async def _run_round(self) -> Outcome | None:
        blockers = await self._update_plan()
        blockers += await self._create_topics()
        topics = {topic.name: topic for topic in self._plan.included_topics}
        states = await fetch_migration_states(self._clusters.admin, self._plan, topics.values())
        opening = [name for name in topics if states[name] is not MigrationState.SWITCHED]
        if not (opening or blockers):
            return await self._finish()
        copying = [topics[name] for name in opening if states[name] is MigrationState.COPYING]
        for name in opening:
            if states[name].blocker:
                self._created.pop(name, None)
        await self._follower.follow(self._plan, copying)
        blockers += await self._copy_extras()
        blockers += await self._check_groups(set(opening))
        named = {each.topic for each in blockers}
        problems = await self._check_copies(copying) or await self._rehearse()
        blockers += [each for each in problems if each.topic not in named]
        if blockers:
            await self._wait(blockers)
        elif self._operator.agrees(opening, self._remarks):
            await self._cut_over()
        else:
            await asyncio.sleep(_ROUND_S)
        return None

    async def _wait(self, blockers: Sequence[StoppedError]) -> None:
        self._operator.show_blockers(blockers, self._follower.progress)
        await asyncio.sleep(_ROUND_S)

    async def _update_plan(self) -> Problems:
        try:
            stored = self._selection.read_file()
            plan = await self._selection.update(
                self._clusters.source, stored or self._plan, self._tell_once
            )
        except (PlanError, SourceRefusalError) as error:  # the known topics are still copied
            return Problems([StoppedError("the plan", str(error))])
        if plan != stored:
            self._steps.save_plan(plan)
        included = {topic.name for topic in plan.included_topics}
        for topic in self._plan.included_topics:
            if topic.name not in included:
                self._operator.tell(
                    f"{topic.name} no longer moves, as it was excluded, or Kafka does not list it;"
                    " its copy stays on the target"
                )
        self._plan = plan
        if not included:
            return Problems([StoppedError("the plan", "it moves no topic")])
        return Problems()

    async def _create_topics(self) -> Problems:
        admin = self._clusters.admin
        checkpoints = self._clusters.checkpoints
        problems = Problems()
        known = dict(self._created)
        for topic in self._plan.included_topics:
            if _topic_choices(topic) == _topic_choices(known.get(topic.name)):
                continue
            with problems.collect():
                try:
                    done = await create_target_topic(admin, checkpoints, self._plan, topic)
                except (InvalidSettingError, InvalidTopicError) as error:
                    raise StoppedError(topic.name, str(error)) from error
                self._created[topic.name] = topic
                omitted = f"; not carried: {topic.reason}" if topic.reason else ""
                self._operator.tell(f"{topic.name}: {done}{omitted}")
        if self._created != known:
            await record_target_topics(admin, checkpoints, self._plan)
        return problems

    async def _copy_extras(self) -> list[StoppedError]:
        """Copy ACLs, quotas and schemas unless that is done, and check the users."""
        access = self._steps.access
        problems = []
        if not self._has_extras:
            if access:
                await access.copy(self._clusters, self._plan)
            try:
                await asyncio.to_thread(self._steps.copy_schemas)
                self._has_extras = True
            except RegistryError as error:
                problems.append(StoppedError("schemas", str(error)))
        if access:
            problems += await access.find_missing_users(self._clusters, self._plan)
        return problems

    async def _read_other_topics(self, names: set[str]) -> dict[str, set[str]]:
        """Return the groups that read any of these topics, each with its other topics in Kafka."""
        source = self._clusters.source
        existing = (await source.topics()).keys()
        found = await read_group_topics(source, self._plan.groups)
        return {group: (read & existing) - names for group, read in found.items() if read & names}

    async def _check_groups(self, opening: set[str]) -> list[StoppedError]:
        """Refuse to move a group away from a topic that has no copy."""
        if self._steps.accept_loss:
            return []
        others = await self._read_other_topics(opening)
        names = {name for read in others.values() for name in read}
        copies = await find_copies(self._clusters.admin, self._plan, names)
        return [
            StoppedError(
                f"group {group}",
                f"it also reads {', '.join(sorted(missing))}, without a copy on the target: start"
                " another `migrate run` for that, or add the group to `groups_staying` in --plan,"
                " or pass --accept-loss",
            )
            for group, read in others.items()
            if (missing := read - copies.keys())
        ]

    async def _check_copies(self, topics: Sequence[PlannedTopic]) -> list[StoppedError]:
        """Verify the new records, and store the result, so that the cutover reads only the rest."""
        await self._follower.wait(_ROUND_S)
        stopped = self._follower.stopped
        problems = [StoppedError(name, reason) for name, reason in stopped.items()]
        if not self._follower.has_caught_up:
            return [*problems, StoppedError("the copy", "it has not caught up yet")]
        running = [topic for topic in topics if topic.name not in stopped]
        meter = Meter(self._steps.bytes_per_s, self._operator.tell)
        results = await verify_topics(
            self._clusters, self._plan, running, resume=True, warn=self._tell_once, meter=meter
        )
        failed = {each.topic: each for each in reversed(results) if not each.matches}
        for name, first in sorted(failed.items()):
            problems.append(StoppedError(name, f"partition {first.partition}: {first.result}"))
        return problems

    async def _rehearse(self) -> Problems:
        """Return the problems of a dry run, which is repeated when it is due or may differ."""
        active = await list_active_groups(self._clusters.source)
        related = await find_related_groups(self._clusters.source, self._plan) if active else ()
        facts = (self._plan.topics, self._plan.groups_staying, active.intersection(related))
        if facts != self._rehearsed:
            self._rehearsal_interval_s = _ROUND_S
        elif time.monotonic() < self._rehearsal_due_s:
            return self._problems
        remarks: list[str] = []
        self._problems = await self._make_cutover(remarks.append, dry_run=True).run(
            self._plan.included_topics, (), self._steps.quiet_s
        )
        self._remarks = remarks
        self._rehearsed = facts
        self._postpone_rehearsal()
        return self._problems

    def _postpone_rehearsal(self) -> None:
        self._rehearsal_due_s = time.monotonic() + self._rehearsal_interval_s
        if Hold(self._clusters.checkpoints, self._plan, self._tell_once).has_proxies:
            doubled_s = 2 * self._rehearsal_interval_s
            self._rehearsal_interval_s = min(doubled_s, _REHEARSAL_INTERVAL_S_MAX)

    def _make_cutover(self, tell: Callable[[str], None], *, dry_run: bool) -> Cutover:
        accept_loss = self._steps.accept_loss
        return Cutover(self._clusters, self._plan, tell, dry_run=dry_run, accept_loss=accept_loss)

    async def _cut_over(self) -> None:
        """Cut over, which repeats every check. Its problems count like those of a rehearsal."""
        self._has_extras = False
        if blockers := await self._copy_extras():
            await self._wait(blockers)
            return
        self._operator.tell("cutting over")
        cutover = self._make_cutover(self._operator.tell, dry_run=False)
        self._problems = await cutover.run(self._plan.included_topics, (), self._steps.quiet_s)
        if not self._problems:
            self._left_behind += cutover.left_behind
        else:
            self._operator.tell("no topic was switched")
            self._postpone_rehearsal()
            await self._wait(self._problems)

    async def _finish(self) -> Outcome:
        clusters = self._clusters
        plan = self._plan
        await self._follower.close()
        await asyncio.to_thread(self._steps.copy_schemas)  # producers may have registered more
        left = self._left_behind + await describe_stranded(clusters, plan.included_topics)
        for lines in (await describe_groups_left(clusters, plan, plan.included_topics)).values():
            left += lines
        others = await self._read_other_topics({topic.name for topic in plan.included_topics})
        names = {name for read in others.values() for name in read}
        copies = await find_copies(clusters.admin, plan, names)
        switched = {name for name in copies if copies[name].state is MigrationState.SWITCHED}
        waiting = {group: sorted(read - switched) for group, read in others.items()}
        still_in_kafka = {group: read for group, read in waiting.items() if read}
        return Outcome(plan, list(others), still_in_kafka, list(dict.fromkeys(left)))


def _is_transient(error: SourceError | ClientError) -> bool:
    """Whether an outage, an open transaction or a topic's deletion may explain an error."""
    if isinstance(error, ClientError):
        return error.retriable or isinstance(error, BrokerUnreachableError | TopicNotFoundError)
    if isinstance(error, SourceRefusalError):
        return KafkaErrorCode(error.code).retriable
    return isinstance(error, SourceLostError)


def _topic_choices(topic: PlannedTopic | None) -> object:
    return topic and (topic.id, topic.partitions, topic.settings)
