"""The controller deletes the objects that no remote log references.

Once per ``tier_delete_delay_ms``, it stores a *mark* of all remote logs in its claim. It then
deletes the objects that are older than the previous mark, and that neither mark references. The
metadata refuses uploads from before that mark, so no deleted object can be committed later. The
mark is in the store, so a new controller continues the delay of its predecessor.
"""

from __future__ import annotations

import math
from itertools import groupby
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import ClaimTier
from streambus_broker.objects.sealing import LOGS
from streambus_broker.remote.names import parse_name
from streambus_broker.tiering.context import OBJECT_ERRORS, STORE_ERRORS
from streambus_broker.tiering.ownership import (
    CLAIM_SHIFT,
    TAKE_OVER,
    Claim,
    claim_names,
    read_claim,
)

if TYPE_CHECKING:
    from streambus_broker.controller.records import TierRecord
    from streambus_broker.remote.repository import TierRepository
    from streambus_broker.tiering.context import TierContext
    from streambus_broker.tiering.ownership import Mark, Ownership

_PAGE_NAMES = 10_000
_RENEW_S = 120.0
"""The interval between claims: a copy should see one before its first local deletion."""


class Deletion:
    """The controller's job: claim the store, and delete unreferenced objects."""

    def __init__(self, context: TierContext, ownership: Ownership) -> None:
        self._context = context
        self._node = context.node
        self._ownership = ownership
        self._renewed_s = -math.inf
        self._claim = -1  # the number of this broker's last claim
        self._marks: tuple[Mark, Mark] | None = None  # those of an unfinished pass
        self._after = ""  # the last name that this pass has handled

    async def run(self) -> None:
        """Check the claim, and begin or continue a deletion pass if one is due."""
        context, tier, problem = self._context, self._context.active_tier, None
        if tier is None or not context.quorum.is_controller:
            context.report("owner", None)
        else:
            try:
                with context.retried_later():
                    repository = await self._ownership.checked_repository(again=True)
                    if await self._hold_claim(repository, tier):
                        await self._delete_unreferenced(repository)
            except STORE_ERRORS as error:
                problem = f"the store cannot be used: {error}"
        context.report("store", problem)

    async def _hold_claim(self, repository: TierRepository, tier: TierRecord) -> bool:
        """Renew the claim if that is due; return whether this broker may delete."""
        node, context = self._node, self._context
        names = await claim_names(repository)
        last = await read_claim(repository, names[-1]) if names else Claim("", [])
        if names and bytes.fromhex(last.token) not in tier.tokens:
            await context.quorum.propose(ClaimTier(tier.claim, ()))  # refused if `tier` is stale
            event = f"another copy of this cluster has claimed the store; {TAKE_OVER}"
            node.cluster_logger.error("tier", event, category="storage")
            return False
        if not self._ownership.is_confirmed(tier):
            problem = "the brokers have moved, or this cluster is a copy, so tiering is suspended"
            context.report("owner", f"{problem}; {TAKE_OVER}")
            return False
        context.report("owner", None)
        if self._claim != tier.claim:  # another controller or `tier start` came between
            self._marks, self._renewed_s = None, -math.inf
        now_ms, old = node.time.earliest_ms(), last.mark
        mark_ms = node.time.latest_ms()
        if old is not None and old.time_ms > mark_ms + node.config.tier_delete_delay_ms:
            old = None  # its clock was ahead: begin the delay again
        is_due = now_ms is not None and not self._marks and (
            old is None or now_ms - old.time_ms >= node.config.tier_delete_delay_ms
        )  # fmt: skip
        if is_due or node.steady_s() - self._renewed_s >= _RENEW_S:
            new = await self._ownership.renew(tier, names, last, mark_ms if is_due else None)
            self._claim, self._renewed_s = tier.claim + 1, node.steady_s()
            if is_due and old and new:
                self._marks, self._after = (old, new), ""
        return True

    async def _delete_unreferenced(self, repository: TierRepository) -> None:
        while (marks := self._marks) is not None:
            names = await repository.store.names(LOGS, self._after, _PAGE_NAMES)
            candidates = (
                (parts.partition_id, name)
                for name in names
                if (parts := parse_name(name))
                and parts.token >> CLAIM_SHIFT < marks[0].claim
                and parts.created_ms < marks[0].time_ms
                and self._node.state.cluster.has_allocated(parts.partition_id)
            )
            for partition_id, group in groupby(candidates, lambda each: each[0]):
                old = [name for _, name in group]
                unused = await self._unreferenced(repository, partition_id, old, marks)
                tier = self._context.active_tier
                if tier is None or tier.claim != self._claim:
                    return
                await repository.store.delete(unused)
                self._context.counters.deleted_objects += len(unused)
                self._after = old[-1]
            if len(names) < _PAGE_NAMES:
                self._marks = None
            else:
                self._after = names[-1]

    async def _unreferenced(
        self,
        repository: TierRepository,
        partition_id: int,
        names: list[str],
        marks: tuple[Mark, Mark],
    ) -> list[str]:
        """Select the unreferenced names; none if a manifest is lost, since a repair needs them."""
        pointers = [each.pointers.get(str(partition_id)) for each in marks]
        pointers.append(self._node.state.remote_logs.get(partition_id))
        unused = set(names)
        try:
            for name, start, end in sorted({tuple(each[:3]) for each in pointers if each}):
                manifest = (await repository.read_manifest(name)).clipped(start, end)
                unused -= {name, *(each.name for each in manifest.older)}
                async for segment in repository.segments(manifest):
                    unused.discard(segment.name)
        except OBJECT_ERRORS as error:
            event = f"the objects of a partition are kept, because a manifest is lost: {error}"
            self._node.cluster_logger.error("tier", event, category="storage")
            return []
        return sorted(unused)
