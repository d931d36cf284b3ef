"""Tiered storage on one broker: starts and stops it, and schedules its jobs."""

from __future__ import annotations

import asyncio
import contextlib
import os
from functools import partial
from itertools import groupby, islice
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetTier
from streambus_broker.controller.setting_changes import check_level
from streambus_broker.controller.state_machine import plan
from streambus_broker.controller.tiering import manifests_digest, owner_of
from streambus_broker.errors import RefusedError
from streambus_broker.objects.overlap import Budget, overlap
from streambus_broker.objects.store import check_separate, check_unambiguous, check_url
from streambus_broker.partitions.node import wake_fetches
from streambus_broker.remote.reader import RemoteReader
from streambus_broker.remote.repository import TierRepository, open_repository
from streambus_broker.tiering.adoption import Adoption
from streambus_broker.tiering.audit import DAMAGED, REVIEWS_MAX, UNVERIFIED, Audit, Finding
from streambus_broker.tiering.context import STORE_ERRORS, TierContext
from streambus_broker.tiering.deletion import Deletion
from streambus_broker.tiering.description import Describer
from streambus_broker.tiering.discards import Discards
from streambus_broker.tiering.offload import Offload
from streambus_broker.tiering.ownership import Ownership, marked_starts
from streambus_broker.tiering.rebuild import rebuild
from streambus_broker.tiering.recall import Recall
from streambus_broker.tiering.relocation import Relocation
from streambus_broker.tiering.replicas import Replicas, partitions_by_id
from streambus_broker.tiering.retention import Retention
from streambus_broker.tiering.upload import Uploader, upload_start
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from streambus_broker.environment import Environment
    from streambus_broker.jobs import Jobs
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

_INTERVAL_S_MAX, _CLAIM_CHECK_S_MAX = 5.0, 60.0
_DAMAGE_CHECK_S = 30.0
_CATCH_UP_S = 5.0
_REPAIR_WAIT_S, _REPAIR_POLL_S = 15.0, 0.5
_FINDINGS_MAX = 16


class TieringService:
    """Tiered storage on one broker.

    Attributes:
        counters: This broker's totals.
        problems: The current problem of each activity of this broker.
        reader: Reads remote records.
        replicas: Serves the controller's requests about this broker's replicas.
        describer: Keeps the store's description current.
        recall: Returns remote records to the disk.
    """

    def __init__(
        self, node: Node, quorum: MetadataQuorum, jobs: Jobs, environment: Environment
    ) -> None:
        self._node = node
        self._quorum = quorum
        self._jobs = jobs
        self._context = context = TierContext(node, quorum, environment)
        self._ownership = Ownership(context)
        self.replicas = Replicas(context)
        self._audit = Audit(context, self._ownership, self.replicas)
        self._offload = Offload(context, self._ownership)
        self._discards = Discards(context, self._ownership, self.replicas)
        self.describer = Describer(context, self._ownership, self.replicas)
        self.recall = Recall(context, self._ownership, self.replicas)
        self._is_resumed = False  # until a start has searched the store after a suspension
        self._starting = asyncio.Lock()
        self.counters, self.problems = context.counters, context.problems
        self.reader = RemoteReader(
            context.repository,
            node.config.tier_cache_bytes,
            partial(wake_fetches, node),
            partial(quorum.catch_up, _CATCH_UP_S),
        )

    def activate(self) -> None:
        """Install the reader, and start the jobs; call it once."""
        context, jobs, ownership = self._context, self._jobs, self._ownership
        self._node.store.remote = self.reader
        self._node.fetchers.rescues.protect = self._discards.protect
        check_s = self._node.config.retention_check_ms / 1000
        retention = Retention(context)
        interval_s = min(check_s, _INTERVAL_S_MAX)
        jobs.every(interval_s, "tier_upload", Uploader(context, ownership).run)
        jobs.every(interval_s, "tier_local_retention", retention.trim_disks)
        jobs.every(interval_s, "tier_offload", self._offload.run)
        jobs.every(interval_s, "tier_discards", self._discards.run)
        jobs.every(interval_s, "tier_recall", self.recall.run)
        jobs.every(interval_s, "tier_description", self.describer.run)
        jobs.every(_DAMAGE_CHECK_S, "tier_damage", self._recheck_reads)
        jobs.every(check_s, "tier_retention", retention.expire_segments)
        jobs.every(interval_s, "tier_location", ownership.note_location)
        deletion = Deletion(context, ownership, self._audit)
        jobs.every(min(check_s, _CLAIM_CHECK_S_MAX), "tier_deletion", deletion.run)

    def on_stopped(self) -> None:
        """Forget the store: the next one may have the same URL, and another key."""
        self._context.close_repository()

    async def _recheck_reads(self) -> None:
        if self.reader.problems():
            with contextlib.suppress(*STORE_ERRORS):  # this adopts a corrected key file
                await self._ownership.checked_repository()
        await self.reader.recheck_damage(self._node.logs)

    def findings(self) -> list[Finding]:
        """The first few reasons of each kind for which this broker withholds deletions."""
        damage = *self._offload.damage(), *self._discards.damage.values()
        found = [Finding(DAMAGED, each) for each in damage]
        if count := len(self._discards.unverified):
            found.append(Finding(UNVERIFIED, f"files of records that the store may lack: {count}"))
        found += filter(None, self._audit.held.values())
        by_code = groupby(sorted(found), lambda each: each.code)
        return [each for _, group in by_code for each in islice(group, _FINDINGS_MAX)]

    def backlog_bytes(self, log: PartitionLog) -> int:
        """The bytes of a log that have yet to be uploaded; raises `StorageError`."""
        return self._node.store.bytes_from(log, upload_start(log)) if log.settings.is_tiered else 0

    async def start(self, url: str, *, take_over: bool = False) -> tuple[list[str], int]:
        """Start, resume or move tiered storage.

        Args:
            url: The folder or bucket.
            take_over: Claim the store even if another copy of this cluster may need it, or if it
                has lost all its objects.

        Returns:
            Warnings for the operator, and the number of partitions with missing or unexplained
            records.

        Raises:
            RefusedError: The store cannot be used, or records are only in another store.
            UncertainError: The outcome is unknown; the call can be repeated.
        """
        try:
            self._check_location(url)
            async with self._starting:
                return await self._start(check_url(url), take_over)
        except STORE_ERRORS as error:
            detail = f"tiered storage cannot start: {error}"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail) from error

    async def adopt(
        self, url: str, *, dry_run: bool, allow_open: bool
    ) -> tuple[list[str], list[str], int]:
        """Rebuild a lost cluster from its store; return the report, and the results of `start`.

        Raises:
            RefusedError: The store cannot be used, or this cluster is not new.
            UncertainError: The outcome is unknown; the call can be repeated.
        """
        node, context = self._node, self._context
        try:
            self._check_location(url)
            url = check_url(url)
            async with self._starting:
                await self._quorum.confirm_majority()
                repository = open_repository(url, node.config.tier_key, context.environment)
                if node.state.rebuilt_ends and node.state.tier and node.state.tier.url == url:
                    notes = ["note      this cluster already has the store's topics"]
                else:
                    adoption = Adoption(context, self._ownership, repository)
                    notes = await adoption.run(url, dry_run=dry_run, allow_open=allow_open)
                if dry_run:
                    return notes, [], 0
                tier, token = node.state.tier, await self._ownership.last_token(repository)
                claimed = token if tier is not None and token in tier.tokens else None
                return notes, *await self._start(url, take_over=False, claimed=claimed)
        except STORE_ERRORS as error:
            detail = f"the cluster cannot be rebuilt: {error}"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail) from error

    def _check_location(self, url: str) -> None:
        check_unambiguous(url)
        check_separate(url, os.path.abspath(self._node.config.data_dir), "the data directory")
        if backup := self._node.state.backup:
            check_separate(url, backup.url, "the backup")

    async def _start(
        self, url: str, take_over: bool, claimed: bytes | None = None
    ) -> tuple[list[str], int]:
        """See `start`. ``claimed`` is the token with which a rebuild has claimed the store."""
        node, ownership = self._node, self._ownership
        await self._quorum.confirm_majority()
        check_level(node.state, SetTier(url))
        repository = open_repository(url, node.config.tier_key, self._context.environment)
        try:
            plan(node.state, SetTier(url))  # a refused start must leave nothing in the store
        except RefusedError:
            if not await self._move(url, repository, take_over):
                raise
        token = claimed or await ownership.acquire(url, repository, take_over=take_over)
        tier, done, wrong = node.state.tier, list[str](), dict[int, list[str]]()
        if tier and tier.url == url:
            await ownership.checked_repository(again=True)
            expired = await marked_starts(repository) if tier.is_suspended else {}
            done, wrong = await self._rebuild(set(node.state.remote_logs), expired)
        await self._quorum.propose(SetTier(url, token, (node.config.node_id, ownership.location)))
        self._context.report("owner", None)
        if wrong and await self._upload_again(wrong):
            _, left = await self._rebuild(wrong, {})
            if count := sum(left.get(each) != wrong[each] for each in wrong):
                done.append(f"the leaders of {count} partitions have uploaded lost records again")
            wrong = left
        is_inherited = owner_of(node.state) != node.state.cluster.cluster_id
        self._is_resumed |= tier.is_suspended if tier else is_inherited
        self._is_resumed = is_resumed = self._is_resumed or take_over or bool(claimed)
        try:
            await self._review(repository, wrong, is_resumed=is_resumed)
        except STORE_ERRORS as error:
            detail = f"tiered storage runs, but its check has failed; repeat the command: {error}"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail) from error
        await self.describer.refresh()
        held, self._is_resumed = self._audit.held, False
        if is_resumed and (count := sum(each is None for each in held.values())):
            done.append(f"the leaders of {count} partitions did not respond; repeat the command")
        unresolved = {*wrong, *(key for key, finding in held.items() if finding or is_resumed)}
        return [*done, *(line for lines in wrong.values() for line in lines)], len(unresolved)

    async def _review(
        self, repository: TierRepository, ids: Iterable[int], *, is_resumed: bool
    ) -> None:
        """Update the findings; search the whole store if another cluster may have written to it."""
        await self._audit.load_held(repository)
        others = await self._audit.partition_ids(repository) if is_resumed else ()

        async def review(key: int) -> None:
            await self._audit.review(key)  # its result is large

        await overlap(review, sorted({*ids, *others, *self._audit.held}), Budget(REVIEWS_MAX))

    async def _move(self, url: str, target: TierRepository, take_over: bool) -> bool:
        """Replace the store with its copy; return False if the target is no copy."""
        node, ownership, tier = self._node, self._ownership, self._node.state.tier
        move = Relocation(self._context, target, take_over=take_over)
        if tier is None or not (await ownership.has_owner(target) and await move.is_separate()):
            return False
        check_separate(url, tier.url, "the present store")
        check_level(node.state, SetTier(url, verified=manifests_digest(node.state)))
        token = await ownership.acquire(url, target, take_over=take_over)
        command = SetTier(url, token, (node.config.node_id, ownership.location))
        await move.run(command)
        self._is_resumed |= tier.is_suspended  # the move has ended the suspension
        return True

    async def _rebuild(
        self, ids: Container[int], expired: dict[int, int]
    ) -> tuple[list[str], dict[int, list[str]]]:
        """Rebuild remote logs; describe what was done, and by partition id what is still wrong."""
        partitions = partitions_by_id(self._node.state)
        keys = [key for key in partitions if key in ids]
        results = await overlap(
            lambda key: rebuild(self._context, self.replicas, partitions[key], expired.get(key, 0)),
            keys,
            Budget(REVIEWS_MAX),
        )
        wrong = {key: lines for key, (_, lines) in zip(keys, results, strict=True) if lines}
        return [line for done, _ in results for line in done], wrong

    async def _upload_again(self, ids: Container[int]) -> bool:
        """Ask the leaders for repairs, and wait a while for them; return whether any began."""
        waiting = [each for key, each in partitions_by_id(self._node.state).items() if key in ids]
        deadline_s, has_begun = self._node.steady_s() + _REPAIR_WAIT_S, False
        while self._node.steady_s() < deadline_s:
            logs = [await self.replicas.ask_leader(each, repair=not has_begun) for each in waiting]
            waiting = [e for e, log in zip(waiting, logs, strict=True) if log and log.is_repairing]
            if not waiting:
                break
            has_begun = True
            await asyncio.sleep(_REPAIR_POLL_S)
        return has_begun

    async def stop(self) -> None:
        """Stop tiered storage; the objects stay in the store.

        Raises:
            RefusedError: Some records are only in the store.
            UncertainError: The outcome is unknown; the call can be repeated.
        """
        await self._quorum.propose(SetTier(""))
