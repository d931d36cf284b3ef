"""The controller compares a partition's objects with its log, and selects those that may go.

An unreferenced segment is not always garbage. After a recovery or an unclean election, it may hold
the last copy of acknowledged records. So `policy.judge` needs evidence for each: its offsets have
expired, or the remote log has the same batches.

A partition with a finding is *held*. An object in the store says so, which lets the next
controller report the finding without a search of the whole store.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from streambus_broker.objects.damage import DAMAGE, marked_by, marker_of
from streambus_broker.objects.overlap import Budget
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_broker.remote.manifest import Extent, clip
from streambus_broker.remote.names import HELD, SEGMENT, next_starts, parse_name
from streambus_broker.tiering.context import OBJECT_ERRORS
from streambus_broker.tiering.policy import Evidence, Verdict, judge, replaced_from
from streambus_broker.tiering.replicas import Partition, partitions_by_id
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.controller.records import RemoteLog
    from streambus_broker.remote.names import ObjectName
    from streambus_broker.remote.repository import TierRepository
    from streambus_broker.tiering.context import TierContext
    from streambus_broker.tiering.ownership import Ownership
    from streambus_broker.tiering.replicas import Replicas
    from streambus_protocol import TierReplicaResponse

DAMAGED, UNEXPLAINED = "tier_damaged", "tier_unexplained"
UNVERIFIED = "tier_unverified"
REVIEWS_MAX = 8
"""How many partitions are listed at the same time. A year of hourly segments takes 7 MB."""


class Finding(NamedTuple):
    """Why objects are kept: a health code, its detail, and the unexplained segments."""

    code: str
    detail: str
    names: tuple[str, ...] = ()


async def referenced(
    repository: TierRepository, name: str, start: int, end: int
) -> tuple[set[str], list[Extent]]:
    """The names of all objects of a remote log, and its segments."""
    manifest = (await repository.read_manifest(name)).clipped(start, end)
    segments = [each async for each in repository.segments(manifest)]
    return {name, *(each.name for each in (*manifest.older, *segments))}, segments


class Audit:
    """Reviews partitions. Every request may raise `STORE_ERRORS`.

    Attributes:
        held: The finding of each held partition, by id; None until a review is conclusive.
    """

    def __init__(self, context: TierContext, ownership: Ownership, replicas: Replicas) -> None:
        self.held: dict[int, Finding | None] = {}
        self._context = context
        self._node = context.node
        self._ownership = ownership
        self._replicas = replicas
        self._reviewing: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        self._places: dict[int, tuple[str, int]] = {}
        self._places_index = 0  # the metadata from which `_places` was built
        self._unexplained: dict[int, dict[str, int]] = {}  # their end offsets save downloads
        self._listed: dict[int, tuple[str, ...]] = {}  # the contents of `HELD`
        self._suspects: dict[int, set[str]] = {}  # the objects that `tier verify` has marked
        self._reads = Budget(REVIEWS_MAX)

    async def load_held(self, repository: TierRepository) -> None:
        """Learn which partitions earlier controllers have held."""
        self._listed = {}
        for name in await repository.store.names(HELD):
            if (number := name.partition("/")[2]).isdecimal():
                self.held.setdefault(int(number))
        await self.load_suspects(repository)

    async def load_suspects(self, repository: TierRepository) -> None:
        """Hold the partitions in which `tier verify` has marked damage, until their review."""
        markers, self._suspects = await repository.store.names(DAMAGE), {}
        for name in map(marked_by, markers):
            if parts := parse_name(name):
                self._suspects.setdefault(parts.partition_id, set()).add(name)
                self.held.setdefault(parts.partition_id)

    async def partition_ids(self, repository: TierRepository) -> list[int]:
        """The partitions that have objects, or should have."""
        known = set(self._node.state.remote_logs)
        return sorted(known | await repository.partition_ids(known))

    async def review(self, partition_id: int) -> dict[str, ObjectName]:
        """Update a partition's finding; return the unreferenced objects that may be deleted."""
        async with self._reviewing.setdefault(partition_id, asyncio.Lock()):
            repository, state = await self._ownership.checked_repository(), self._node.state
            remote, finding, deletable = state.remote_logs.get(partition_id), None, {}
            names = await repository.names(partition_id)
            stored = {name: parts for name in names if (parts := parse_name(name))}
            if (partition := self._find(partition_id)) is not None:
                return await self._review_log(repository, partition, remote, stored)
            if state.cluster.has_allocated(partition_id):  # the user has deleted its topic
                is_owner = self._ownership.is_confirmed(self._context.active_tier)
                verdict = judge(sys.maxsize, Evidence(is_owner, released_to=sys.maxsize))
                deletable = stored if verdict is Verdict.DELETE else {}
            elif segments := [name for name, each in stored.items() if each.kind == SEGMENT]:
                finding = _unexplained(partition_id, "a topic that the metadata lacks", segments)
            await self._check_suspects(repository, partition_id, None, ())
            await self._hold(repository, partition_id, finding)
            return deletable

    def _find(self, partition_id: int) -> Partition | None:
        state = self._node.state
        if partition_id not in self._places and self._places_index != state.index:
            found = partitions_by_id(state).items()
            self._places = {key: (each.topic.name, each.number) for key, each in found}
            self._places_index = state.index
        name, number = self._places.get(partition_id, ("", 0))
        records = state.topics[name].partitions[number : number + 1] if name in state.topics else ()
        if records and records[0].partition_id == partition_id:
            return Partition(state.topics[name], number)
        return None

    async def _review_log(
        self,
        repository: TierRepository,
        partition: Partition,
        remote: RemoteLog | None,
        stored: dict[str, ObjectName],
    ) -> dict[str, ObjectName]:
        key = partition.record.partition_id
        used, segments, lost = set[str](), list[Extent](), ""
        if remote is not None:
            try:
                used, segments = await referenced(repository, *remote[:3])
                lost = min(used - stored.keys(), default="")
            except OBJECT_ERRORS:
                lost = f"{remote.manifest}, or a manifest that it lists,"
        lost = lost or await self._check_suspects(repository, key, remote, segments)
        is_owner = self._ownership.is_confirmed(self._context.active_tier)
        evidence = Evidence(is_owner, bool(lost), remote.start_offset if remote else 0)
        if (verdict := judge(0, evidence)) is Verdict.DAMAGED:
            await self._report_damage(partition, lost)
        if verdict is not Verdict.DELETE:
            return {}
        unused = {name: parts for name, parts in stored.items() if name not in used}
        has_segments = any(each.kind == SEGMENT for each in unused.values())
        log = await self._replicas.ask_leader(partition) if has_segments else None
        if log is not None and remote is None:
            evidence = evidence._replace(released_to=log.start_offset)
        known, truncations = self._unexplained.get(key, {}), self._node.state.truncations
        check = _SegmentCheck(repository, partition, segments, log, known, truncations.get(key, ()))
        try:
            verdicts = {
                name: await check.judge(name, stored[name], bound, evidence)
                for name, bound in next_starts(stored).items()
                if name in unused
            }
        except DamagedObjectError as error:
            await self._report_damage(partition, error.name)
            return {}
        kept = {name for name, each in verdicts.items() if each is not Verdict.DELETE}
        names = [name for name, each in verdicts.items() if each is Verdict.UNEXPLAINED]
        self._unexplained[key] = {name: check.ends[name] for name in names if name in check.ends}
        finding = _unexplained(key, f"{partition} that its log lacks", names) if names else None
        await self._hold(repository, key, finding, is_open=bool(kept) and log is None)
        return {name: parts for name, parts in unused.items() if name not in kept}

    async def _check_suspects(
        self,
        repository: TierRepository,
        partition_id: int,
        remote: RemoteLog | None,
        segments: Sequence[Extent],
    ) -> str:
        """Return a marked object that is still needed and damaged, or else delete the markers."""
        if not (suspects := self._suspects.get(partition_id)):
            return ""
        covered = sum(each.end_offset - each.start_offset for each in segments)
        if remote is not None and covered < remote.end_offset - remote.start_offset:
            return remote.manifest
        for segment in (each for each in segments if each.name in suspects):
            try:
                await repository.verify_segment(segment, self._reads)
            except OBJECT_ERRORS:
                return segment.name
        if self._ownership.is_confirmed(self._context.active_tier):
            self._suspects.pop(partition_id, None)
            with contextlib.suppress(OSError):  # the next review tries again
                await repository.store.delete([marker_of(name) for name in sorted(suspects)])
        return ""

    async def _report_damage(self, partition: Partition, lost: str) -> None:
        repository = await self._ownership.checked_repository(again=True)  # is it mounted?
        key = partition.record.partition_id
        finding = Finding(
            DAMAGED, f"{lost} is lost or corrupt, so no object of {partition} is deleted"
        )
        if self.held.get(key) != finding:
            await self._replicas.ask_leader(partition, repair=True)
        await self._hold(repository, key, finding)

    async def _hold(
        self,
        repository: TierRepository,
        partition_id: int,
        finding: Finding | None,
        *,
        is_open: bool = False,
    ) -> None:
        """Hold or release a partition. An open review lacks the leader's log, and is repeated."""
        name, before = f"{HELD}/{partition_id}", self.held.get(partition_id)
        if finding is None and not is_open:
            self._unexplained.pop(partition_id, None)
            self._listed.pop(partition_id, None)
            if partition_id in self.held:
                self.held[partition_id] = None
                await repository.store.delete([name])
                self.held.pop(partition_id, None)
            return
        if finding is not None and finding != before:
            self._node.cluster_logger.error("tier", finding.detail, category="storage")
        self.held[partition_id] = finding or before
        if finding is not None and self._listed.get(partition_id) != finding.names:
            with contextlib.suppress(OSError):  # the next review tries again
                await _replace(repository, name, "".join(f"{e}\n" for e in finding.names).encode())
                self._listed[partition_id] = finding.names


class _SegmentCheck:
    """Gathers the evidence for the unreferenced segments of an intact remote log.

    Attributes:
        ends: The end offsets of the segments that were downloaded, by name.
    """

    def __init__(
        self,
        repository: TierRepository,
        partition: Partition,
        segments: Sequence[Extent],
        log: TierReplicaResponse | None,
        unexplained: dict[str, int],
        truncations: Sequence[tuple[int, int]],
    ) -> None:
        self.ends = dict(unexplained)
        self._repository, self._segments, self._log = repository, segments, log
        self._cuts, self._epoch_max = partition.link_cuts(), partition.record.leader_epoch
        self._is_recalled = not (segments or partition.topic.has_local_retention)
        self._intact_from = max((epoch for epoch, _ in truncations), default=0)
        self._remote_end = segments[-1].end_offset if segments else 0

    async def judge(self, name: str, parts: ObjectName, bound: int, evidence: Evidence) -> Verdict:
        """Judge a segment; download it only if its name and ``bound`` leave doubt."""
        start, epoch, log = parts.offset, parts.leader_epoch, self._log
        cut = replaced_from(epoch, self._cuts, sys.maxsize)  # the user has reversed a link
        if start >= cut:
            evidence = evidence._replace(released_to=sys.maxsize)
        if epoch > self._epoch_max:  # a rebuilt or recovered cluster has had the store meanwhile
            evidence = evidence._replace(known_to=start)
        elif log is not None:
            evidence = evidence._replace(known_to=replaced_from(epoch, log.epochs, log.end_offset))
            # After a loss, the log may have other records than a leader of which it knows nothing.
            if self._is_recalled and (epoch >= self._intact_from or epoch in dict(log.epochs)):
                evidence = evidence._replace(copied_to=evidence.known_to)
        if name in self.ends:
            return judge(self.ends[name], evidence._replace(known_to=start))
        if (
            bound <= evidence.released_to
            or start >= max(evidence.known_to, evidence.released_to)
            or (start >= self._remote_end and bound <= evidence.known_to)
        ):
            return judge(bound, evidence)
        try:
            segment = await self._repository.describe_segment(name)
            end = self.ends[name] = min(segment.end_offset, cut)
            if evidence.released_to < end <= self._remote_end:
                same_to = await self._compare(*clip([segment], evidence.released_to, end))
                evidence = evidence._replace(copied_to=same_to, known_to=same_to)
        except OBJECT_ERRORS as error:
            if isinstance(error, DamagedObjectError) and not error.name.startswith(name):
                raise  # the remote log is corrupt, so this segment may be needed
            # An unreadable segment stays until its offsets expire: it may be a partial copy.
            end = min(bound, evidence.known_to)
        return judge(end, evidence)

    async def _compare(self, segment: Extent) -> int:
        """The offset up to which the remote log has the same batches as a segment."""
        for chunk in await self._repository.read_index(segment):
            others = clip(self._segments, chunk.start_offset, chunk.end_offset)
            chunks = [each for one in others for each in await self._repository.read_index(one)]
            if await self._batches([chunk]) != await self._batches(chunks):
                return chunk.start_offset
        return segment.end_offset

    async def _batches(self, chunks: list[Extent]) -> bytes:
        found = bytearray()
        for each in chunks:
            chunk = await self._repository.read_chunk(each)
            found += chunk.read(chunk.rows(each.start_offset, each.end_offset), sys.maxsize, False)[
                0
            ]
        return bytes(found)


async def _replace(repository: TierRepository, name: str, data: bytes) -> None:
    """Replace an object only if it differs, because `tier export` fails while it is absent."""
    with contextlib.suppress(FileNotFoundError):
        if await repository.store.read(name) == data:
            return
        await repository.store.delete([name])
    await repository.store.create(name, data)


def _unexplained(partition_id: int, subject: str, names: list[str]) -> Finding:
    detail = (
        f"the store keeps records of {subject}; its object {HELD}/{partition_id} lists their"
        f" segments ({len(names)}), and `streambus tier export {partition_id}` prints them"
    )
    return Finding(UNEXPLAINED, detail, tuple(names))
