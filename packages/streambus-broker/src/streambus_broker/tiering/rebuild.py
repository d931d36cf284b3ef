"""Rebuilds lost manifests from the segments in the store.

After `streambus recover`, a pointer may also name objects that the former cluster has deleted.
A rebuild never moves the remote end. A missing range stays in the manifest, so that readers get an
error instead of a gap. It is dropped only if the former cluster's mark shows that it has expired.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetRemoteLogs
from streambus_broker.controller.tiering import REPAIR_EPOCH
from streambus_broker.objects.overlap import overlap
from streambus_broker.remote.manifest import SEGMENTS_MAX, Extent, Manifest, clip
from streambus_broker.remote.names import (
    MANIFEST,
    SEGMENT,
    next_starts,
    parse_name,
    partition_folder,
)
from streambus_broker.tiering.context import OBJECT_ERRORS
from streambus_broker.tiering.ownership import CLAIM_SHIFT
from streambus_broker.tiering.policy import replaced_from

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterable, Sequence

    from streambus_broker.controller.records import RemoteLog
    from streambus_broker.partitions.epochs import LeaderEpochs
    from streambus_broker.remote.names import ObjectName
    from streambus_broker.tiering.context import TierContext
    from streambus_broker.tiering.replicas import Partition, Replicas

_MISSING = (
    "are missing from the store; put the objects back and repeat this command, or give up the"
    " records up to there with `streambus tier discard`"
)
_REFILL_SEGMENTS_MAX = 32  # for one partition in a round
_CHANGED = "changed during its rebuild; try again"


async def rebuild(
    context: TierContext, replicas: Replicas, partition: Partition, expired_to: int = 0
) -> tuple[list[str], list[str]]:
    """Repair a remote log for `tier start`; describe what was done, and what is still wrong.

    Raises:
        OSError, RefusedError, UncertainError: The call can be repeated.
    """
    state, done = context.node.state, []
    before = state.remote_logs.get(partition.record.partition_id)
    if state.tier is None or before is None:
        return [], []
    work = Rebuild(context, state.tier.claim, partition, before)
    if await work.is_intact():
        return [], []
    log = await replicas.ask_leader(partition)
    segments = await work.survey(log.epochs if log else ())
    found = [each for each in segments if each.name in work.stored]
    start = min(expired_to, found[0].start_offset if found else before.end_offset)
    segments = list(clip(segments, start, before.end_offset))
    gaps = _gaps(found, max(start, before.start_offset), before.end_offset)
    wrong = [f"{partition}: offsets {low} to {end - 1} {_MISSING}" for low, end in gaps]
    if segments != work.listed:  # even without a stored segment, so that uploads continue
        offsets = f"offsets {max(start, before.start_offset)} to {before.end_offset - 1}"
        if not await work.commit(segments):
            return [], [*wrong, f"{partition}: the manifest of {offsets} {_CHANGED}"]
        done += [f"{partition}: the manifest of {offsets} was rebuilt"] if segments else []
    if start > before.start_offset:
        offsets = f"offsets {before.start_offset} to {start - 1}"
        done.append(f"{partition}: {offsets} are no longer in the store: they had expired")
        # The client may give up, and a repeated command cannot report this again.
        context.node.cluster_logger.warning("tier", done[-1], category="storage")
    return done, wrong


def _gaps(extents: Sequence[Extent], start: int, end: int) -> list[tuple[int, int]]:
    ends = start, *(each.end_offset for each in extents)
    starts = *(each.start_offset for each in extents), end
    return [(low, high) for low, high in zip(ends, starts, strict=True) if low < high]


def _filled(extents: list[Extent], others: Sequence[Extent], remote: RemoteLog) -> list[Extent]:
    gaps = _gaps(extents, remote.start_offset, remote.end_offset)
    added = (each for gap in gaps for each in clip(others, *gap))
    return sorted([*extents, *added], key=lambda each: each.start_offset)


def chain(segments: Iterable[tuple[int, Extent]]) -> list[Extent]:
    """Select the remote log from segments with their writers' leader epochs, in name order. Pure.

    Each upload begins at the remote end of its time. So the records that earlier leaders stored
    beyond that offset were never committed, or were truncated.
    """
    chosen: list[Extent] = []
    latest = -1
    for epoch, segment in segments:
        if epoch == latest and segment.end_offset <= chosen[-1].end_offset:
            continue  # a repeated upload
        while chosen and chosen[-1].end_offset > segment.start_offset:
            chosen += clip([chosen.pop()], 0, segment.start_offset)
        chosen.append(segment)
        latest = epoch
    return chosen


class Rebuild:
    """The rebuild of one remote log: call `is_intact`, `survey` and `commit`, in this order.

    Attributes:
        stored: The partition's objects, by name.
        listed: The segments in the readable parts of the present manifest.
        epochs: The leader epochs in the manifests that were read, with their first offsets.
    """

    def __init__(
        self, context: TierContext, claim: int, partition: Partition, remote: RemoteLog
    ) -> None:
        name = parse_name(remote.manifest)
        assert name is not None
        self.stored: dict[str, ObjectName] = {}
        self.listed: list[Extent] = []
        self._node, self._quorum = context.node, context.quorum
        self._repository, self._partition = context.repository(), partition
        self._claim, self._remote, self._name = claim, remote, name
        self._known: dict[str, Extent] = {}  # from a readable manifest, which saves their download
        self.epochs: tuple[tuple[int, int], ...] = ()

    async def is_intact(self, corrupt: Container[str] = ()) -> bool:
        """Whether all objects are there; those that are known to be corrupt count as missing."""
        remote, names = self._remote, await self._repository.names(self._name.partition_id)
        self.stored = {e: parts for e in names if e not in corrupt and (parts := parse_name(e))}
        self.listed = await self._read_manifest(remote.manifest)
        return not _gaps(self._present(), remote.start_offset, remote.end_offset)

    def _present(self) -> list[Extent]:
        return [each for each in self.listed if each.name in self.stored]

    async def survey(self, epochs: Iterable[tuple[int, int]]) -> list[Extent]:
        """Cover the remote log with segments, stored ones if possible, given a replica's epochs."""
        remote, key = self._remote, self._name.partition_id
        cuts = *self._node.state.truncations.get(key, ()), *self._partition.link_cuts(), *epochs
        ends = {end for _, end in _gaps(self._present(), remote.start_offset, remote.end_offset)}
        for name, parts in reversed(self.stored.items()):
            is_ours = replaced_from(parts.leader_epoch, cuts, parts.offset) == parts.offset
            if parts.kind == MANIFEST and (not self._known or (is_ours and parts.offset in ends)):
                await self._read_manifest(name)
        found = await self._find_segments([*cuts, *self.epochs])
        segments = _filled(_filled(self._present(), found, remote), self.listed, remote)
        folder = partition_folder(key)
        lost = [
            Extent(f"{folder}/lost-{low}-{end}", low, end, 0, remote.max_timestamp_ms, 0, 0, 1)
            for low, end in _gaps(segments, remote.start_offset, remote.end_offset)
        ]
        return _filled(segments, lost, remote)

    async def refill(
        self,
        epochs: LeaderEpochs,
        start: int,
        upload: Callable[[ObjectName, int], Awaitable[Extent | None]],
    ) -> bool:
        """Survey, replace lost segments and commit; return whether the remote log has changed.

        Args:
            epochs: The leader epochs of a local copy.
            start: The copy's first offset.
            upload: Stores the copy's batches from a name's offset to at most another offset. It
                returns None if it has none of them.
        """
        segments: list[Extent] = []
        epoch = count = 0
        for old in await self.survey(zip(epochs.epochs, epochs.starts, strict=True)):
            # Names must stay in the order of their offsets, for a later rebuild.
            parts = parse_name(old.name)
            epoch = max(epoch, parts.leader_epoch if parts else epochs.epoch_before(old.end_offset))
            offset = old.end_offset if old.name in self.stored else max(old.start_offset, start)
            segments += clip([old], 0, offset)
            while count < _REFILL_SEGMENTS_MAX and offset < old.end_offset:
                name = self._new_name(offset)._replace(kind=SEGMENT, leader_epoch=epoch)
                if (stored := await upload(name, old.end_offset)) is None:
                    break
                segments.append(stored)
                offset, count = stored.end_offset, count + 1
            if segments and segments[-1].name == old.name:  # nothing of it was replaced
                segments[-1] = old
            else:
                segments += clip([old], offset, old.end_offset)
        return segments != self.listed and await self.commit(segments)

    async def commit(self, segments: list[Extent]) -> bool:
        """Make these segments the remote log; return False if it has changed meanwhile."""
        (topic, number), after = self._partition, None
        if segments:
            epochs = await self._find_epochs(segments)
            segments = [await self._without_tail(each) for each in segments]
            after = self._remote._replace(
                manifest=await self._write(segments, epochs),
                start_offset=segments[0].start_offset,
                size_bytes=sum(each.size_bytes for each in segments),
            )
        change = topic.name, number, self._name.partition_id, REPAIR_EPOCH, self._remote, after
        return not await self._quorum.propose(SetRemoteLogs(self._claim, (change,)))

    async def _without_tail(self, segment: Extent) -> Extent:
        """Replace a segment of which the log needs only the first batches with a copy of those.

        Its later batches may be the last copy of records that a recovery or an election has lost.
        `audit` reports them, and the operator may delete them, only in an unreferenced segment.
        """
        if segment.is_clipped and segment.name in self.stored and segment not in self.listed:
            old = self.stored[segment.name]
            name = self._new_name(old.offset)._replace(kind=SEGMENT, leader_epoch=old.leader_epoch)
            with contextlib.suppress(*OBJECT_ERRORS):  # readers and `tier verify` report it
                return await self._repository.copy_head(segment, str(name))
        return segment

    async def _read_manifest(self, name: str) -> list[Extent]:
        """Note the segments and epochs in the readable parts of a manifest; return the segments."""
        try:
            manifest = await self._repository.read_manifest(name)
            manifest = manifest.clipped(self._remote.start_offset, self._remote.end_offset)
        except OBJECT_ERRORS:
            return []
        segments: list[Extent] = []
        for older in manifest.older:
            with contextlib.suppress(*OBJECT_ERRORS):
                segments += [e async for e in self._repository.segments(Manifest(older=(older,)))]
        segments += manifest.segments
        self.epochs = tuple(sorted({*self.epochs, *manifest.epochs}))
        self._known = {each.name: each for each in segments} | self._known
        return segments

    async def _find_segments(self, starts: list[tuple[int, int]]) -> list[Extent]:
        """The segments that may fill gaps; those that no manifest lists are downloaded."""
        remote, present, ends = self._remote, self._present(), {}
        gaps = _gaps(present, remote.start_offset, remote.end_offset)
        used = {each.name for each in present}
        for name, bound in next_starts(self.stored).items():
            epoch, start = self.stored[name].leader_epoch, self.stored[name].offset
            end = replaced_from(epoch, starts, remote.end_offset)
            is_needed = any(max(low, start) < min(high, bound, end) for low, high in gaps)
            if is_needed and name not in used and epoch <= self._name.leader_epoch:
                ends[name] = end

        async def describe(name: str) -> list[tuple[int, Extent]]:
            try:
                whole = self._known.get(name) or await self._repository.describe_segment(name)
            except OBJECT_ERRORS:
                return []
            return [(self.stored[name].leader_epoch, e) for e in clip([whole], 0, ends[name])]

        return chain(each for found in await overlap(describe, ends) for each in found)

    async def _find_epochs(self, segments: list[Extent]) -> list[tuple[int, int]]:
        """The leader epochs, from the manifest and from the batches that it does not cover."""
        known = (each.end_offset for each in segments if each.name in self._known)
        covered = self._remote.end_offset if self.listed else max(known, default=0)
        starts = {epoch: start for epoch, start in reversed(self.epochs) if start < covered}

        async def scan(segment: Extent) -> None:
            with contextlib.suppress(*OBJECT_ERRORS):  # readers and `tier verify` report it
                for part in await self._repository.read_index(segment):
                    chunk = await self._repository.read_chunk(part)
                    for header, _, _ in chunk.scan(part.start_offset, part.end_offset):
                        epoch, offset = header.leader_epoch, header.base_offset
                        starts[epoch] = min(offset, starts.get(epoch, offset))

        unknown = (each for each in segments if each.name not in self._known)
        await overlap(scan, unknown, size_of=lambda each: each.size_bytes)
        return sorted(starts.items())

    async def _write(self, segments: list[Extent], epochs: list[tuple[int, int]]) -> str:
        """Store the manifests of a remote log; return the name of the last."""
        name, manifest = "", Manifest()
        for segment in segments:
            manifest = manifest.extended(name, segment, epochs)
            if len(manifest.segments) == SEGMENTS_MAX or segment is segments[-1]:
                name = str(self._new_name(segment.end_offset))
                await self._repository.write_manifest(name, manifest)
        return name

    def _new_name(self, offset: int) -> ObjectName:
        token = self._claim << CLAIM_SHIFT | self._node.random.getrandbits(CLAIM_SHIFT)
        return self._name._replace(
            offset=offset, created_ms=self._node.time.latest_ms(), token=token
        )
