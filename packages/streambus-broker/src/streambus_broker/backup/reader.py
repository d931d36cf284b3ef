"""Reads a backup: iterates over manifests, lists restorable time ranges, and verifies objects."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING

from streambus_broker.backup.format import (
    HORIZONS,
    STANDING_EVERY,
    VOLUMES,
    Manifest,
    ManifestPosition,
    PackedObjects,
    manifest_name,
)
from streambus_broker.backup.plan import NEWEST_MS, MissingRecordsError, RestorePlanner
from streambus_broker.backup.retention import is_needed
from streambus_broker.controller.backup import format_restore_point
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_protocol import NamedTuple, check_batch, iterate_batches
from streambus_protocol.errors import ProtocolError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable
    from random import Random

    from streambus_broker.backup.format import Manifest
    from streambus_broker.backup.repository import Repository
    from streambus_protocol import SavedObject

_READ_AHEAD = 32
_VERIFY_CONCURRENCY = 4
RANGE_GAP_MS_MAX = 30_000
"""Restore points that are further apart than this belong to separate restorable time ranges."""


class ManifestEntry(NamedTuple):
    """One manifest of a backup; ``counts`` is True if its restore points are still usable."""

    manifest: Manifest
    counts: bool


async def read_manifests(
    repository: Repository, volumes_max: int = 0
) -> AsyncGenerator[ManifestEntry, None]:
    """Read all manifests in order, with read-ahead: first volumes, then single manifests.

    ``volumes_max`` limits the history to that many of the newest volumes.

    Raises:
        DamagedObjectError: A manifest or a volume is corrupt, or does not follow the one before it.
        OSError: An object is missing, or the store fails.
    """
    horizons = await repository.list_latest(HORIZONS)
    horizon = horizons[-1].number if horizons else 0
    volumes = await repository.list_latest(VOLUMES)
    if 0 < volumes_max < len(volumes):
        volumes = volumes[-volumes_max:]
        horizon = max(horizon, volumes[0].number)
    numbers = await repository.manifest_numbers(
        volumes[-1].number + STANDING_EVERY if volumes else 0
    )
    positions: list[ManifestPosition | int] = [*volumes, *numbers]
    reading: list[asyncio.Task[list[tuple[Manifest, bytes]]]] = []
    digest, next_number = b"", 0
    try:
        while positions or reading:
            while positions and len(reading) < _READ_AHEAD:
                reading.append(asyncio.create_task(_read(repository, positions.pop(0))))
            for manifest, manifest_digest in await reading.pop(0):
                missing = max(next_number, horizon)
                if manifest.number > missing:
                    raise DamagedObjectError(manifest_name(missing), "is missing")
                if digest and manifest.number == next_number and manifest.before != digest:
                    name = manifest_name(manifest.number)
                    raise DamagedObjectError(name, "does not follow the manifest before it")
                digest, next_number = manifest_digest, manifest.number + 1
                yield ManifestEntry(manifest, manifest.number >= horizon)
    finally:
        for task in reading:
            task.cancel()
        await asyncio.gather(*reading, return_exceptions=True)


async def read_planner(repository: Repository, at_ms: int, volumes_max: int = 0) -> RestorePlanner:
    """Read the manifests needed to restore to ``at_ms``; see `read_manifests` for ``volumes_max``.

    Raises:
        DamagedObjectError, OSError: As for `read_manifests`.
    """
    planner = RestorePlanner(at_ms)
    try:
        async with aclosing(read_manifests(repository, volumes_max)) as found:
            async for manifest, is_restorable in found:
                if not planner.take(manifest, counts=is_restorable):
                    break
    except DamagedObjectError as error:
        if planner.last_ms < 0:
            raise
        remedy = (
            f"`restore --at '{format_restore_point(planner.last_ms)}'`"
            " uses the last restore point before it"
        )
        raise DamagedObjectError(error.name, f"{error.problem}; {remedy}") from error
    return planner


async def _read(
    repository: Repository, where: ManifestPosition | int
) -> list[tuple[Manifest, bytes]]:
    """Read a single manifest, or a volume (an object of merged manifests)."""
    if isinstance(where, int):
        return [await repository.read_manifest(where)]
    return await repository.read_volume(where)


class RestorableRange(NamedTuple):
    """A continuous time range with a restore point every second.

    Either all of its restore points are exact (free of partial transactions), or none is.
    """

    first_ms: int
    last_ms: int
    moments: int
    saved_bytes: int
    is_exact: bool


async def list_restorable_ranges(
    repository: Repository,
) -> tuple[list[RestorableRange], DamagedObjectError | None]:
    """Return the restorable time ranges, and the corruption that ends them, if any.

    Raises:
        OSError: The store fails.
    """
    found: list[RestorableRange] = []
    saved_bytes = 0  # not in a range yet: the first may need many manifests
    try:
        async for manifest, is_restorable in read_manifests(repository):
            if not is_restorable:
                continue
            _extend_ranges(found, manifest)
            saved_bytes += sum(each.size_bytes for each in manifest.objects)
            if found:
                found[-1] = found[-1]._replace(saved_bytes=found[-1].saved_bytes + saved_bytes)
                saved_bytes = 0
    except DamagedObjectError as damage:
        return found, damage
    return found, None


def _extend_ranges(found: list[RestorableRange], manifest: Manifest) -> None:
    """Extend the restorable time ranges in ``found`` with the next manifest's restore points."""
    for restore_point in manifest.moments:
        follows = found and restore_point.time_ms - found[-1].last_ms <= RANGE_GAP_MS_MAX
        if not follows or restore_point.is_exact != found[-1].is_exact:
            found.append(
                RestorableRange(
                    restore_point.time_ms, restore_point.time_ms, 0, 0, restore_point.is_exact
                )
            )
        last = found[-1]
        found[-1] = last._replace(last_ms=restore_point.time_ms, moments=last.moments + 1)


class VerifyResult(NamedTuple):
    """The result of verifying a backup.

    Attributes:
        objects: The number of objects read.
        size_bytes: Their total size.
        problems: A message for each corrupt or missing object, or for a lack of restore points.
    """

    objects: int
    size_bytes: int
    problems: list[str]


async def verify(
    repository: Repository, fraction: float, random: Random, on_progress: Callable[[int], None]
) -> VerifyResult:
    """Check that the oldest and newest restore points are complete, and verify saved objects.

    Args:
        repository: The backup repository.
        fraction: The fraction of objects to read, in (0, 1]. Manifests are always read.
        random: Chooses the sample.
        on_progress: Called with the bytes of each object that was read.

    Raises:
        TimeoutError: The store is silent, which says nothing about the backup's objects.
    """
    problems: list[str] = []
    sample, old = PackedObjects(), PackedObjects()
    planner, has_restore_point, size_bytes = RestorePlanner(NEWEST_MS), False, 0
    left_out: SavedObject | None = None  # the newest object, unless it is chosen
    try:
        async for manifest, is_restorable in read_manifests(repository):
            planner.take(manifest, counts=is_restorable)
            if is_restorable and manifest.moments and not has_restore_point:
                has_restore_point = True
                problems += _find_missing_records(planner)
            if is_restorable and old and manifest.standing is not None:
                for each in old:
                    if is_needed(each, manifest.standing) and random.random() < fraction:
                        sample.append(each)
                old = PackedObjects()
            for each in manifest.objects:
                if not is_restorable:
                    old.append(each)
                elif random.random() < fraction:
                    sample.append(each)
                    left_out = None
                else:
                    left_out = each
        if not has_restore_point:
            problems.append(f"{repository.url} has no restore point; see `backup status`")
        elif not problems:
            problems += _find_missing_records(planner)
    except TimeoutError:
        raise
    except (DamagedObjectError, OSError) as error:
        problems.append(str(error))
    if left_out is not None:  # a sample of a small backup may be empty, and would find nothing
        sample.append(left_out)
    waiting = iter(sample)

    async def check() -> None:
        nonlocal size_bytes
        for saved in waiting:
            try:
                _check_pieces(saved, await repository.read(saved.name, saved.digest))
            except TimeoutError:
                raise
            except (DamagedObjectError, OSError) as error:
                problems.append(str(error))
            size_bytes += saved.size_bytes
            on_progress(saved.size_bytes)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(_VERIFY_CONCURRENCY):
                tasks.create_task(check())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    return VerifyResult(len(sample), size_bytes, sorted(problems))


def _find_missing_records(planner: RestorePlanner) -> list[str]:
    """Report records that a restore would need but the backup lacks.

    No other check detects the loss of an old volume of manifests.
    """
    try:
        planner.plan()
    except MissingRecordsError as error:
        return [str(error)]
    return []


def _check_pieces(saved: SavedObject, body: bytes | memoryview) -> None:
    """Check that an object has the batches that its manifest lists.

    Raises:
        DamagedObjectError: The object's batches differ from that list.
    """
    for piece in saved.pieces:
        position = piece.base_offset
        try:
            for header, batch in iterate_batches(
                body[piece.position : piece.position + piece.length]
            ):
                check_batch(batch)
                if not position <= header.base_offset < header.next_offset <= piece.next_offset:
                    problem = f"has offset {header.base_offset} where {position} is expected"
                    raise DamagedObjectError(saved.name, problem)
                position = header.next_offset
        except ProtocolError as exc:
            raise DamagedObjectError(saved.name, f"has a damaged batch: {exc}") from exc
