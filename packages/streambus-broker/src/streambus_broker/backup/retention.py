"""Keeps a backup readable and bounded: manifests become volumes, and expired data is deleted.

Every step may be interrupted and is repeated by the next round:

1. Every `STANDING_EVERY` manifests are merged into one object, a *volume*. The individual manifests
   are deleted a few volumes later, so that concurrent readers can finish.
2. A *horizon* object is created, which names a manifest. Restore points before that manifest can no
   longer be restored. The horizon is one day older than the retention period.
3. An object is deleted if no restore point from the horizon on needs any of its records: they are
   below the log start offset, or their partition was deleted. A volume is deleted after all of its
   objects, unless it records a truncation that invalidates data in an earlier volume.
4. A pass of `repack` replaces the objects that are needed only in part, and leaves a marker when it
   ends. A day later the replaced objects are deleted, then the marker, and the next pass begins.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.backup.format import (
    HORIZONS,
    PASSES,
    REPACKED,
    STANDING_EVERY,
    VOLUMES,
    Checkpoint,
    Mark,
    edition_of,
    manifest_name,
)
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.backup.repository import Repository
    from streambus_protocol import SavedObject, SavedPiece

GRACE_MS = 24 * 60 * 60 * 1000
"""How long a restore that is in progress has to finish before expired data is deleted."""
_SINGLE_VOLUMES = 4
"""The number of recent volumes whose manifests are also kept as single objects."""
_SWEPT = 50
"""The number of old volumes scanned per round."""


def is_needed(saved: SavedObject, standing: Checkpoint) -> bool:
    """Whether any restore point after the checkpoint ``standing`` needs data from this object."""
    return any(is_piece_needed(piece, standing) for piece in saved.pieces)


def is_piece_needed(piece: SavedPiece, standing: Checkpoint) -> bool:
    """Whether any restore point after the checkpoint ``standing`` needs this offset range.

    A new partition may have saved records before it appears in a restore point. All such records
    are needed.
    """
    end = standing.ends.get(piece.partition_id)
    if end is None:
        return piece.partition_id in standing.saved
    return piece.next_offset > end.start_offset


async def fold(repository: Repository) -> None:
    """Merge manifests into volumes, and delete the single manifests of old volumes.

    Raises:
        DamagedObjectError: A manifest is corrupt.
        OSError: The store fails.
    """
    volumes = await repository.marks(VOLUMES)
    first = volumes[-1].number + STANDING_EVERY if volumes else 0
    numbers = await repository.manifest_numbers(first)
    while numbers and numbers[-1] >= first + STANDING_EVERY - 1:
        found = [await repository.read_manifest(first + each) for each in range(STANDING_EVERY)]
        standing = found[0][0].standing
        mark = Mark(first, max(0, standing.last_ms) if standing else 0)
        await repository.create_volume(mark, found)
        volumes.append(mark)
        first += STANDING_EVERY
    if len(volumes) > _SINGLE_VOLUMES:
        stop = volumes[-_SINGLE_VOLUMES].number
        old = [each for each in await repository.manifest_numbers(0) if each < stop]
        await repository.store.delete([manifest_name(each) for each in old])


class RetentionResult(NamedTuple):
    """The result of one round of deleting expired backup objects (`let_go`).

    Attributes:
        swept: The last volume scanned, identified by its first manifest's number.
        first_ms: The time of the oldest retained restore point; -1 if none is known.
    """

    swept: int
    first_ms: int


async def let_go(repository: Repository, before_ms: int, swept: int = 0) -> RetentionResult:
    """Delete the objects that no restore point from a given time on needs.

    Args:
        repository: The backup repository.
        before_ms: The cutoff time, before `GRACE_MS` is subtracted.
        swept: `RetentionResult.swept` of the last round.

    Raises:
        DamagedObjectError: A volume is corrupt.
        OSError: The store fails.
    """
    editions = await repository.editions(VOLUMES)
    volumes = [each[-1] for each in editions.values()]
    old = [each for each in volumes if 0 < each.time_ms <= before_ms - GRACE_MS]
    if not old:
        return RetentionResult(0, -1)
    known = await repository.marks(HORIZONS)
    horizon = max([old[-1], *known])  # the horizon stays even if retention is extended
    if not known or known[-1].number < horizon.number:
        with contextlib.suppress(FileExistsError):  # an earlier attempt created this marker
            await repository.create(horizon.name(HORIZONS), b"")
        await repository.store.delete([each.name(HORIZONS) for each in known])
    kept = [manifest for manifest, _ in await repository.read_volume(horizon)]
    first_ms = next((moment.time_ms for each in kept for moment in each.moments), -1)
    standing = kept[0].standing
    assert standing is not None, "a volume begins with the partition's state"
    behind = [each for each in volumes if each.number < horizon.number]
    chosen = [each for each in behind if each.number > swept][:_SWEPT] or behind[:_SWEPT]
    for volume in chosen:
        manifests = [manifest for manifest, _ in await repository.read_volume(volume)]
        objects = [saved for each in manifests for saved in each.objects]
        dead = [each.name for each in objects if not is_needed(each, standing)]
        await repository.store.delete(dead)
        voids = volume != volumes[0] and any(each.anew for each in manifests)
        if len(dead) == len(objects) and not voids and editions[volume.number] == [volume]:
            await repository.store.delete([volume.name(VOLUMES)])
    return RetentionResult(chosen[-1].number if chosen else 0, first_ms)


async def delete_superseded(repository: Repository, now_ms: int) -> Mark | None:
    """Delete the manifest volumes and data objects that repacking replaced `GRACE_MS` ago.

    Returns:
        The start of the restorable history (the horizon) if the next repacking is due, otherwise
        None.

    Raises:
        DamagedObjectError: A volume is corrupt.
        OSError: The store fails.
    """
    passes = await repository.store.names(PASSES)
    if any(now_ms < Mark.of(each).time_ms + GRACE_MS for each in passes):
        return None
    if passes:
        copies: dict[int, dict[str, Mark]] = {}
        for name in await repository.store.names(REPACKED):
            if edition := edition_of(name):
                copies.setdefault(edition.number, {})[name] = edition
        editions = await repository.editions(VOLUMES)
        for number, its_editions in editions.items():
            if len(its_editions) > 1 or number in copies:
                await _delete_unlisted(repository, its_editions, copies.pop(number, {}))
        await repository.store.delete([name for each in copies.values() for name in each])
        await repository.store.delete(passes)
    return max(await repository.marks(HORIZONS), default=None)


async def _delete_unlisted(
    repository: Repository, editions: list[Mark], copies: dict[str, Mark]
) -> None:
    """Delete a manifest volume's old versions, and the objects that its newest does not list.

    This includes objects left behind by an interrupted rewrite.
    """

    async def names_in(edition: Mark) -> set[str]:
        manifests = await repository.read_volume(edition)
        return {saved.name for each, _ in manifests for saved in each.objects}

    *old, newest = editions
    names = {name for name, edition in copies.items() if edition <= newest}
    for edition in old:
        names |= await names_in(edition)
    await repository.store.delete(sorted(names - await names_in(newest)))
    await repository.store.delete([each.name(VOLUMES) for each in old])
