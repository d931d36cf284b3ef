"""Keeps a backup readable and bounded: manifests become volumes, and expired data is deleted.

Every step may be interrupted and is repeated by the next round:

1. Each `STANDING_EVERY` manifests are put together in a volume. The single ones are deleted some
   volumes later, so that concurrent readers can finish.
2. A *horizon* is created: restore points before its manifest cannot be restored from then on. The
   horizon is one day older than the retention period.
3. An object is deleted if no restore point from the horizon on needs any of its pieces. Each piece
   is then below the log's start, or its partition is gone. A volume is deleted after all of its
   objects, unless it voids pieces of an earlier volume.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.backup.format import (
    HORIZONS,
    STANDING_EVERY,
    VOLUMES,
    Checkpoint,
    Mark,
    encode_volume,
    manifest_name,
)
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.backup.repository import Repository
    from streambus_protocol import SavedObject

GRACE_MS = 24 * 60 * 60 * 1000
"""How long a restore that is in progress has to finish before expired data is deleted."""
_SINGLE_VOLUMES = 4
"""The number of recent volumes whose manifests are also kept as single objects."""
_SWEPT = 50
"""The number of old volumes scanned per round."""


def is_needed(saved: SavedObject, standing: Checkpoint) -> bool:
    """Whether a restore point after a checkpoint needs a piece of an object.

    A new partition has saved pieces before a restore point names it. All of them are needed.
    """
    return any(
        piece.next_offset > standing.ends[piece.partition_id].start_offset
        if piece.partition_id in standing.ends
        else piece.partition_id in standing.saved
        for piece in saved.pieces
    )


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
        with contextlib.suppress(FileExistsError):  # an earlier attempt created this volume
            await repository.create(mark.name(VOLUMES), encode_volume(found))
        volumes.append(mark)
        first += STANDING_EVERY
    if len(volumes) > _SINGLE_VOLUMES:
        stop = volumes[-_SINGLE_VOLUMES].number
        old = [each for each in await repository.manifest_numbers(0) if each < stop]
        await repository.store.delete([manifest_name(each) for each in old])


class RetentionResult(NamedTuple):
    """The result of a round of `let_go`.

    Attributes:
        swept: The last volume scanned, identified by its first manifest's number.
        first_ms: The first restore point from the horizon on; -1 if none is known.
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
    volumes = await repository.marks(VOLUMES)
    old = [each for each in volumes if 0 < each.time_ms <= before_ms - GRACE_MS]
    if not old:
        return RetentionResult(0, -1)
    horizon = old[-1]
    known = await repository.marks(HORIZONS)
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
        if len(dead) == len(objects) and not voids:
            await repository.store.delete([volume.name(VOLUMES)])
    return RetentionResult(chosen[-1].number if chosen else 0, first_ms)
