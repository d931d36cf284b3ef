"""Keeps a backup readable and bounded: manifests become volumes, and expired data is deleted.

Every step may be interrupted and is repeated by the next round:

1. Every `STANDING_EVERY` manifests are merged into one object, a *volume*. The individual manifests
   are deleted a few volumes later, so that concurrent readers can finish.
2. A *horizon* object is created, which names a manifest. Restore points before that manifest can no
   longer be restored. The horizon is one day older than the retention period. It never passes the
   last restore point, and its volume must be readable.
3. An object is deleted if no restore point from the horizon on needs any of its records: they are
   below the log start offset, or their partition was deleted. A volume is deleted after all of its
   objects, unless it records a truncation that invalidates data in an earlier volume.
4. A pass of `repack` replaces the objects that are needed only in part, and leaves a marker when it
   ends. A day later the replaced objects are deleted, then the marker, and the next pass begins.

Steps 1 and 4 delete copies of data that is still needed. Both read the other copy immediately
before, and store it again if it is lost.
"""

from __future__ import annotations

import contextlib
from itertools import groupby
from typing import TYPE_CHECKING

from streambus_broker.backup.format import (
    HEADS,
    HORIZONS,
    PASSES,
    REPACKED,
    STANDING_EVERY,
    VOLUMES,
    Checkpoint,
    ManifestPosition,
    manifest_name,
    parse_volume_version,
)
from streambus_broker.backup.orphans import check_history
from streambus_broker.objects.deletion import delete_each
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_broker.tiering.policy import Evidence, Verdict, judge
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.backup.repository import Repository
    from streambus_protocol import SavedObject, SavedPiece

GRACE_MS = 24 * 60 * 60 * 1000
"""How long a restore that is in progress has to finish before expired data is deleted."""
_VOLUMES_WITH_MANIFESTS = 4
"""The number of recent volumes whose manifests are also kept as single objects."""
_DELETIONS_PER_ROUND = 2_000
"""The most merged manifests that a round lists and deletes."""
_VOLUMES_PER_ROUND = 50
"""The number of old volumes scanned per round."""


def is_needed(saved: SavedObject, checkpoint: Checkpoint) -> bool:
    """Whether any restore point after the checkpoint ``checkpoint`` needs data from this object."""
    return any(is_piece_needed(piece, checkpoint) for piece in saved.pieces)


def is_piece_needed(piece: SavedPiece, checkpoint: Checkpoint) -> bool:
    """Whether any restore point after the checkpoint ``checkpoint`` needs this offset range.

    A new partition may have saved records before it appears in a restore point. All such records
    are needed.
    """
    key = piece.partition_id
    is_known = key in checkpoint.ends or key in checkpoint.saved
    released_to = checkpoint.needed_from(key) if is_known else piece.next_offset
    evidence = Evidence(is_owner=True, released_to=released_to)  # `guard` checks the owner
    return judge(piece.next_offset, evidence) is not Verdict.DELETE


async def merge_into_volumes(repository: Repository) -> None:
    """Merge manifests into volumes, and delete the single manifests of old volumes.

    Raises:
        DamagedObjectError: A manifest or its volume is corrupt.
        OSError: The store fails.
    """
    volumes = await repository.list_latest(VOLUMES)
    first = volumes[-1].number + STANDING_EVERY if volumes else 0
    numbers = await repository.manifest_numbers(first)
    while numbers and numbers[-1] >= first + STANDING_EVERY - 1:
        volumes.append(await _merge(repository, first))
        first += STANDING_EVERY
    if len(volumes) > _VOLUMES_WITH_MANIFESTS:
        stop = volumes[-_VOLUMES_WITH_MANIFESTS].number
        old = [
            each
            for each in await repository.manifest_numbers(0, _DELETIONS_PER_ROUND)
            if each < stop
        ]
        latest = {each.number: each for each in volumes}
        horizon = max(await repository.list_latest(HORIZONS), default=ManifestPosition(0, 0))
        for index, group in groupby(old, lambda each: each // STANDING_EVERY):
            first, merged = index * STANDING_EVERY, list(group)
            if first in latest or first >= horizon.number:
                volume = latest.get(first) or await _merge(repository, first)
                await _check_merged(repository, volume, merged[-1])
            else:  # the volume has expired, or is lost
                await check_history(repository, horizon)
            names = [manifest_name(each) for each in merged]
            if len(await delete_each(repository.store, names)) > 1:
                return  # an append-only store keeps these duplicates
        heads = await repository.heads(0, _DELETIONS_PER_ROUND) if old else []
        await delete_each(repository.store, [e.name(HEADS) for e in heads if e.number < stop])


async def _check_merged(repository: Repository, volume: ManifestPosition, number: int) -> None:
    """Check that a volume has a manifest, whose digest also covers the manifests before it."""
    digests = [digest for _, digest in await repository.read_volume(volume)]
    try:
        _, digest = await repository.read_manifest(number)
    except DamagedObjectError, FileNotFoundError:
        return  # the volume has the only usable copy
    if digest not in digests:
        raise DamagedObjectError(manifest_name(number), f"differs from {volume.name(VOLUMES)}")


async def _merge(repository: Repository, first: int) -> ManifestPosition:
    found = [await repository.read_manifest(first + each) for each in range(STANDING_EVERY)]
    checkpoint = found[0][0].standing
    mark = ManifestPosition(first, max(0, checkpoint.last_ms) if checkpoint else 0)
    await repository.create_volume(mark, found)
    return mark


class RetentionResult(NamedTuple):
    """The result of one round of deleting expired backup objects (`delete_expired`).

    Attributes:
        swept: The last volume scanned, identified by its first manifest's number.
        first_ms: The time of the oldest retained restore point; -1 if none is known.
    """

    swept: int
    first_ms: int


async def delete_expired(
    repository: Repository, before_ms: int, last_scanned: int = 0
) -> RetentionResult:
    """Delete the objects that no restore point from a given time on needs.

    Args:
        repository: The backup repository.
        before_ms: The cutoff time, before `GRACE_MS` is subtracted.
        last_scanned: `RetentionResult.swept` of the last round.

    Raises:
        DamagedObjectError: A volume is corrupt.
        OSError: The store fails.
    """
    versions = await repository.list_versions(VOLUMES)
    volumes = [each[-1] for each in versions.values()]
    old = [each for each in volumes if 0 < each.time_ms <= before_ms - GRACE_MS]
    if not old:
        return RetentionResult(0, -1)
    known = await repository.list_latest(HORIZONS)
    horizon = max([old[-1], *known])  # the horizon stays even if retention is extended
    kept = [manifest for manifest, _ in await repository.read_volume(horizon)]
    first_ms = next((restore_point.time_ms for each in kept for restore_point in each.moments), -1)
    if not known or known[-1].number < horizon.number:
        if first_ms < 0 and horizon.time_ms == volumes[-1].time_ms:
            return RetentionResult(last_scanned, -1)  # no restore point would be left
        with contextlib.suppress(FileExistsError):  # an earlier attempt created this marker
            await repository.create(horizon.name(HORIZONS), b"")
        await repository.delete([each.name(HORIZONS) for each in known])
    checkpoint = kept[0].standing
    assert checkpoint is not None, "a volume begins with the partition's state"
    expired = [each for each in volumes if each.number < horizon.number]
    to_scan = [each for each in expired if each.number > last_scanned][
        :_VOLUMES_PER_ROUND
    ] or expired[:_VOLUMES_PER_ROUND]
    for volume in to_scan:
        manifests = [manifest for manifest, _ in await repository.read_volume(volume)]
        objects = [saved for each in manifests for saved in each.objects]
        dead = [each.name for each in objects if not is_needed(each, checkpoint)]
        is_empty = await repository.delete(dead) and len(dead) == len(objects)
        has_truncation = volume != volumes[0] and any(each.reset_ids for each in manifests)
        if is_empty and not has_truncation and versions[volume.number] == [volume]:
            await repository.delete([volume.name(VOLUMES)])
    return RetentionResult(to_scan[-1].number if to_scan else 0, first_ms)


async def delete_superseded(repository: Repository, now_ms: int) -> ManifestPosition | None:
    """Delete the manifest volumes and data objects that repacking replaced `GRACE_MS` ago.

    Returns:
        The start of the restorable history (the horizon) if the next repacking is due, otherwise
        None.

    Raises:
        DamagedObjectError: A volume is corrupt.
        OSError: The store fails.
    """
    passes = await repository.store.names(PASSES)
    if any(now_ms < ManifestPosition.of(each).time_ms + GRACE_MS for each in passes):
        return None
    horizon = max(await repository.list_latest(HORIZONS), default=None)
    if passes and horizon:
        copies: dict[int, dict[str, ManifestPosition]] = {}
        for name in await repository.store.names(REPACKED):
            if version := parse_volume_version(name):
                copies.setdefault(version.number, {})[name] = version
        versions = await repository.list_versions(VOLUMES)
        for number, volume_versions in versions.items():
            try:
                await _verify(repository, volume_versions[-1], volume_versions[0], horizon)
            except DamagedObjectError, FileNotFoundError:
                # Return to the originals, which the next pass rewrites.
                await _verify(repository, volume_versions[-2], None, horizon)
                await repository.store.delete([volume_versions.pop().name(VOLUMES)])
            if len(volume_versions) > 1 or number in copies:
                await _delete_unlisted(repository, volume_versions, copies.pop(number, {}))
        if copies:  # their volumes have expired, or are lost
            await check_history(repository, horizon)
            await repository.delete([name for each in copies.values() for name in each])
        await repository.delete(passes)
    return horizon


async def _delete_unlisted(
    repository: Repository, versions: list[ManifestPosition], copies: dict[str, ManifestPosition]
) -> None:
    """Delete a manifest volume's old versions, and the objects that its newest does not list.

    This includes objects left behind by an interrupted rewrite.
    """
    *old, newest = versions
    names = {name for name, version in copies.items() if version <= newest}
    for version in old:
        names.update(await _objects_in(repository, version))
    if await repository.delete(sorted(names.difference(await _objects_in(repository, newest)))):
        await repository.delete([each.name(VOLUMES) for each in old])


async def _verify(
    repository: Repository,
    version: ManifestPosition,
    other: ManifestPosition | None,
    horizon: ManifestPosition,
) -> None:
    """Read the needed objects of a volume's version, except those that it shares with another."""
    if version == other:
        return
    checkpoint = (await repository.read_volume(horizon))[0][0].standing
    assert checkpoint is not None, "a volume begins with a checkpoint"
    shared = await _objects_in(repository, other) if other else {}
    for name, saved in (await _objects_in(repository, version)).items():
        if name not in shared and is_needed(saved, checkpoint):
            await repository.read(name, saved.digest)


async def _objects_in(repository: Repository, version: ManifestPosition) -> dict[str, SavedObject]:
    manifests = await repository.read_volume(version)
    return {saved.name: saved for each, _ in manifests for saved in each.objects}
