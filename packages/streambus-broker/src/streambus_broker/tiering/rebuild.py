"""Rebuilds lost manifests from the segments in the store, for `tier start`.

After `streambus recover`, a pointer may also name objects that the former cluster has deleted.
A rebuild never moves the remote end. A missing range stays in the manifest, so that readers get an
error instead of a gap. Only a suspended cluster drops a leading one, which has expired meanwhile.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.controller.commands import SetRemoteLogs
from streambus_broker.controller.tiering import REPAIR_EPOCH
from streambus_broker.remote.manifest import SEGMENTS_MAX, Extent, Manifest, clip
from streambus_broker.remote.names import MANIFEST, SEGMENT, parse_name, partition_folder
from streambus_broker.tiering.context import OBJECT_ERRORS
from streambus_broker.tiering.ownership import CLAIM_SHIFT

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.controller.records import RemoteLog, TierRecord
    from streambus_broker.remote.names import ObjectName
    from streambus_broker.tiering.context import TierContext

_MISSING = (
    "are missing from the store; put the objects back and repeat this command, or give up the"
    " records up to there with `streambus tier discard`"
)
_CHANGED = "changed during its rebuild; try again"


async def rebuild(context: TierContext, tier: TierRecord) -> list[str]:
    """Repair the remote logs whose objects are lost; return warnings for the operator.

    Raises:
        OSError, RefusedError, UncertainError: The call can be repeated.
    """
    state, warnings = context.node.state, []
    for topic in list(state.topics.values()):
        for number, record in enumerate(topic.partitions):
            if (before := state.remote_logs.get(record.partition_id)) is None:
                continue
            cuts: list[tuple[int, int]] = [*state.truncations.get(record.partition_id, ())]
            if topic.copy and (cut := topic.copy.cuts.get(number)):
                cuts.append((cut.first_epoch, cut.offset))
            after, missing = await _Rebuild(context, tier, before).run(cuts)
            if after != before:
                change = topic.name, number, record.partition_id, REPAIR_EPOCH, before, after
                stale = await context.quorum.propose(SetRemoteLogs(tier.claim, (change,)))
                outcome = _CHANGED if stale else "was rebuilt"
                offsets = f"offsets {after.start_offset} to {after.end_offset - 1}"
                warnings.append(f"{topic.name}[{number}]: the manifest of {offsets} {outcome}")
            if after.start_offset > before.start_offset:
                offsets = f"offsets {before.start_offset} to {after.start_offset - 1}"
                warnings.append(f"{topic.name}[{number}]: {offsets} are no longer in the store")
                # The client may give up, and a repeated command cannot report this again.
                context.node.cluster_logger.warning("tier", warnings[-1], category="storage")
            warnings += (
                f"{topic.name}[{number}]: offsets {low} to {end - 1} {_MISSING}"
                for low, end in missing
            )
    return warnings


def is_unrepaired(warning: str) -> bool:
    """Whether a warning of `rebuild` names records that readers still stop at."""
    return warning.endswith((_MISSING, _CHANGED))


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


class _Rebuild:
    """The rebuild of one remote log."""

    def __init__(self, context: TierContext, tier: TierRecord, remote: RemoteLog) -> None:
        name = parse_name(remote.manifest)
        assert name is not None
        self._node, self._repository = context.node, context.repository()
        self._tier, self._remote, self._name = tier, remote, name
        self._listed: dict[str, Extent] = {}  # by a readable manifest, which saves their download
        self._epochs: tuple[tuple[int, int], ...] = ()

    async def run(self, cuts: list[tuple[int, int]]) -> tuple[RemoteLog, list[tuple[int, int]]]:
        """Store a new manifest if that helps; return the remote log and its missing ranges.

        ``cuts`` has the first leader epoch and the offset of each truncation.
        """
        remote, folder = self._remote, partition_folder(self._name.partition_id)
        names = await self._repository.names(self._name.partition_id)
        stored = {name: parts for name in names if (parts := parse_name(name))}
        is_readable = await self._read_manifest(remote.manifest)
        if is_readable and self._listed.keys() <= stored.keys():
            return remote, []
        for name, parts in reversed(stored.items()):
            if parts.kind == MANIFEST and not self._listed:
                await self._read_manifest(name)
        if not (found := await self._find_segments(stored, cuts)):  # perhaps it is not mounted
            return remote, [(remote.start_offset, remote.end_offset)]
        start = found[0].start_offset if self._tier.is_suspended else remote.start_offset
        ends = start, *(each.end_offset for each in found)
        starts = *(each.start_offset for each in found), remote.end_offset
        missing = [(low, end) for low, end in zip(ends, starts, strict=True) if low < end]
        if is_readable and start == remote.start_offset and set(found) <= {*self._listed.values()}:
            return remote, missing
        lost = (
            Extent(f"{folder}/lost-{low}-{end}", low, end, 0, remote.max_timestamp_ms, 0, 0, 1)
            for low, end in missing
        )
        segments = sorted([*found, *lost], key=lambda each: each.start_offset)
        name = await self._write(segments, await self._find_epochs(found))
        size_bytes = sum(each.size_bytes for each in found)
        return remote._replace(manifest=name, start_offset=start, size_bytes=size_bytes), missing

    async def _read_manifest(self, name: str) -> bool:
        """Note the segments and epochs of a manifest; return whether all its parts are readable."""
        try:
            manifest = await self._repository.read_manifest(name)
            manifest = manifest.clipped(self._remote.start_offset, self._remote.end_offset)
        except OBJECT_ERRORS:
            return False
        self._epochs, is_complete = manifest.epochs, True
        self._listed |= {each.name: each for each in manifest.segments}
        for older in manifest.older:
            try:
                async for each in self._repository.segments(Manifest(older=(older,))):
                    self._listed[each.name] = each
            except OBJECT_ERRORS:
                is_complete = False
        return is_complete

    async def _find_segments(
        self, stored: dict[str, ObjectName], cuts: list[tuple[int, int]]
    ) -> tuple[Extent, ...]:
        """The stored segments of the remote log; those that no manifest lists are downloaded."""
        start, end, found = self._remote.start_offset, self._remote.end_offset, []
        starts = [*cuts, *self._epochs]
        first = next(
            (name for name, each in self._listed.items() if each.start_offset == start), ""
        )
        for name, parts in stored.items():
            is_later = parts.offset >= end or parts.leader_epoch > self._name.leader_epoch
            if parts.kind == SEGMENT and name >= first and not is_later:
                with contextlib.suppress(*OBJECT_ERRORS):
                    segment = self._listed.get(name) or await self._repository.describe_segment(
                        name
                    )
                    # Later leaders have replaced the writer's records from their first offsets on.
                    later = (offset for epoch, offset in starts if epoch > parts.leader_epoch)
                    if valid := clip([segment], 0, min(later, default=end)):
                        found.append((parts.leader_epoch, valid[0]))
        return clip(chain(found), start, end)

    async def _find_epochs(self, segments: tuple[Extent, ...]) -> list[tuple[int, int]]:
        """The leader epochs, from the manifest and from the batches that it does not cover."""
        covered = max(
            (each.end_offset for each in segments if each.name in self._listed), default=0
        )
        starts = {epoch: start for epoch, start in self._epochs if start < covered}
        for segment in clip(segments, covered, self._remote.end_offset):
            with contextlib.suppress(*OBJECT_ERRORS):  # readers and `tier verify` report it
                for part in await self._repository.read_index(segment):
                    chunk = await self._repository.read_chunk(part)
                    for header, _, _ in chunk.scan(part.start_offset, part.end_offset):
                        starts.setdefault(header.leader_epoch, header.base_offset)
        return sorted(starts.items())

    async def _write(self, segments: list[Extent], epochs: list[tuple[int, int]]) -> str:
        """Store the manifests of a remote log; return the name of the last."""
        node, name, manifest = self._node, "", Manifest()
        for segment in segments:
            manifest = manifest.extended(name, segment, epochs)
            if len(manifest.segments) == SEGMENTS_MAX or segment is segments[-1]:
                token = self._tier.claim << CLAIM_SHIFT | node.random.getrandbits(CLAIM_SHIFT)
                parts = self._name._replace(created_ms=node.time.latest_ms(), token=token)
                name = str(parts._replace(offset=segment.end_offset))
                await self._repository.write_manifest(name, manifest)
        return name
