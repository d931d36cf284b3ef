"""Tiered storage on one broker: starts and stops it, and schedules its jobs."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetTier
from streambus_broker.controller.setting_changes import check_level
from streambus_broker.controller.state_machine import plan
from streambus_broker.errors import RefusedError
from streambus_broker.objects.store import check_separate, check_unambiguous, check_url
from streambus_broker.partitions.node import wake_fetches
from streambus_broker.remote.reader import RemoteReader
from streambus_broker.remote.repository import open_repository
from streambus_broker.tiering.context import STORE_ERRORS, TierContext
from streambus_broker.tiering.deletion import Deletion
from streambus_broker.tiering.ownership import Ownership
from streambus_broker.tiering.rebuild import rebuild
from streambus_broker.tiering.retention import Retention
from streambus_broker.tiering.upload import Uploader, upload_start
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.environment import Environment
    from streambus_broker.jobs import Jobs
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

_INTERVAL_S_MAX, _CLAIM_CHECK_S_MAX = 5.0, 60.0
_DAMAGE_CHECK_S = 30.0
_CATCH_UP_S = 5.0


class TieringService:
    """Tiered storage on one broker.

    Attributes:
        counters: This broker's totals.
        problems: The current problem of each activity of this broker.
        reader: Reads remote records.
    """

    def __init__(
        self, node: Node, quorum: MetadataQuorum, jobs: Jobs, environment: Environment
    ) -> None:
        self._node = node
        self._quorum = quorum
        self._jobs = jobs
        self._context = context = TierContext(node, quorum, environment)
        self._ownership = Ownership(context)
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
        check_s = self._node.config.retention_check_ms / 1000
        retention = Retention(context, ownership)
        interval_s = min(check_s, _INTERVAL_S_MAX)
        jobs.every(interval_s, "tier_upload", Uploader(context, ownership).run)
        jobs.every(interval_s, "tier_local_retention", retention.trim_disks)
        recheck = partial(self.reader.recheck_damage, self._node.logs)
        jobs.every(_DAMAGE_CHECK_S, "tier_damage", recheck)
        jobs.every(check_s, "tier_retention", retention.expire_segments)
        jobs.every(interval_s, "tier_location", ownership.note_location)
        jobs.every(
            min(check_s, _CLAIM_CHECK_S_MAX), "tier_deletion", Deletion(context, ownership).run
        )

    def backlog_bytes(self, log: PartitionLog) -> int:
        """The bytes of a log that have yet to be uploaded; raises `StorageError`."""
        return self._node.store.bytes_from(log, upload_start(log)) if log.settings.is_tiered else 0

    async def start(self, url: str, *, take_over: bool = False) -> list[str]:
        """Start or resume tiered storage; return warnings for the operator.

        Args:
            url: The folder or bucket.
            take_over: Claim the store even if another copy of this cluster may need it, or if it
                has lost all its objects.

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

    def _check_location(self, url: str) -> None:
        check_unambiguous(url)
        check_separate(url, os.path.abspath(self._node.config.data_dir), "the data directory")
        if backup := self._node.state.backup:
            check_separate(url, backup.url, "the backup")

    async def _start(self, url: str, take_over: bool) -> list[str]:
        node, ownership = self._node, self._ownership
        await self._quorum.confirm_majority()
        check_level(node.state, SetTier(url))
        plan(node.state, SetTier(url))  # a refused start must leave nothing in the store
        repository = open_repository(url, node.config.tier_key, self._context.environment)
        token = await ownership.acquire(url, repository, take_over=take_over)
        tier = node.state.tier
        warnings = await rebuild(self._context, tier) if tier and tier.url == url else []
        await self._quorum.propose(SetTier(url, token, (node.config.node_id, ownership.location)))
        self._context.report("owner", None)
        return warnings

    async def stop(self) -> None:
        """Stop tiered storage; the objects stay in the store.

        Raises:
            RefusedError: Some records are only in the store.
            UncertainError: The outcome is unknown; the call can be repeated.
        """
        await self._quorum.propose(SetTier(""))
