"""Reads a backup: iterates over manifests, lists restorable time ranges, and verifies objects."""

from __future__ import annotations

import re
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.backup.format import (
    DATA,
    HORIZONS,
    STANDING_EVERY,
    VOLUMES,
    Manifest,
    ManifestPosition,
    PackedObjects,
    manifest_name,
    with_tails,
)
from streambus_broker.backup.plan import NEWEST_MS, MissingRecordsError, RestorePlanner
from streambus_broker.backup.retention import is_piece_needed
from streambus_broker.controller.backup import format_restore_point
from streambus_broker.objects.damage import MARKERS_MAX
from streambus_broker.objects.overlap import Budget, in_order, overlap
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_protocol import NamedTuple, check_batch, iterate_batches
from streambus_protocol.errors import ProtocolError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable
    from random import Random

    from streambus_broker.backup.format import Checkpoint, Manifest
    from streambus_broker.backup.repository import Repository
    from streambus_protocol import SavedObject

_READ_AHEAD = 32
_VERIFY_REQUESTS_MAX, _VERIFY_BYTES_MAX = 256, 40 * 1024 * 1024
_VERIFY_PASSES_MAX = 5
_UPLOAD = re.compile(rf"{DATA}/[0-9]{{14}}-(?P<broker>[0-9]+)-[0-9a-f]+")
_UNLISTED_MAX = 1000
_DAMAGE_ERRORS = (DamagedObjectError, FileNotFoundError)
RANGE_GAP_MS_MAX = 30_000
"""Restore points that are further apart than this belong to separate restorable time ranges."""


class ManifestEntry(NamedTuple):
    """One manifest of a backup; ``counts`` is True if its restore points are still usable."""

    manifest: Manifest
    counts: bool


async def read_manifests(
    repository: Repository, volumes_max: int = 0
) -> AsyncGenerator[ManifestEntry]:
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
    digest, next_number = b"", 0
    reading = in_order(partial(_read, repository), positions, count_max=_READ_AHEAD)
    async with aclosing(reading):
        async for manifests in reading:
            for manifest, manifest_digest in manifests:
                missing = max(next_number, horizon)
                if manifest.number > missing:
                    raise DamagedObjectError(manifest_name(missing), "is missing")
                if digest and manifest.number == next_number and manifest.before != digest:
                    name = manifest_name(manifest.number)
                    raise DamagedObjectError(name, "does not follow the manifest before it")
                digest, next_number = manifest_digest, manifest.number + 1
                yield ManifestEntry(manifest, manifest.number >= horizon)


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
        history_records: The offsets that the newest restore point lacks, because they were not yet
            copied.
        damaged: The expected digests of the first few damaged objects, by name. `VOLUMES` stands
            for any manifest or volume.
        last_ms: The newest restore point that was read; -1 for none.
        has_unlisted_uploads: Whether the brokers kept uploading after the newest manifest.
    """

    objects: int
    size_bytes: int
    problems: list[str]
    history_records: int
    damaged: dict[str, bytes]
    last_ms: int
    has_unlisted_uploads: bool


@dataclass(slots=True)
class _Survey:
    """The result of one pass over the manifests.

    Attributes:
        sample: The needed objects that were chosen.
        defects: Why restore points are missing or incomplete.
        is_damaged: Whether the cause is a corrupt or missing manifest or volume.
        history_records: See `VerifyResult`.
        last_ms: The newest restore point.
        next_number: The number after the newest manifest.
        last_upload: The greatest name of a listed upload.
    """

    sample: PackedObjects = field(default_factory=PackedObjects)
    defects: list[str] = field(default_factory=list)
    is_damaged: bool = False
    history_records: int = 0
    last_ms: int = -1
    next_number: int = 0
    last_upload: str = ""


async def verify(
    repository: Repository,
    fraction: float,
    random: Random,
    on_progress: Callable[[int], None],
    saved_ms: int = -1,
) -> VerifyResult:
    """Check that the oldest and newest restore points are complete, and verify saved objects.

    The cluster may expire or repack objects meanwhile. So a problem counts only if another pass
    over the current manifests finds it again. That pass also reads the objects of new editions.

    Args:
        repository: The backup repository.
        fraction: The fraction of objects to read, in (0, 1]. Manifests are always read.
        random: Chooses the sample.
        on_progress: Called with the bytes of each object that was read.
        saved_ms: The newest restore point that the cluster reported before this call, or -1.

    Raises:
        TimeoutError: The store is silent, which says nothing about the backup's objects.
    """
    failed: dict[str, str] = {}
    damaged: dict[str, bytes] = {}
    count = size_bytes = 0

    async def check(saved: SavedObject) -> None:
        nonlocal count, size_bytes
        try:
            _check_pieces(saved, await repository.read(saved.name, saved.digest))
        except TimeoutError:
            raise
        except (DamagedObjectError, OSError) as error:
            failed[saved.name] = str(error)
            if isinstance(error, _DAMAGE_ERRORS) and len(damaged) < MARKERS_MAX:
                damaged[saved.name] = saved.digest
        if saved.name not in suspects:
            count, size_bytes = count + 1, size_bytes + saved.size_bytes
            on_progress(saved.size_bytes)

    def is_chosen(number: int, saved: SavedObject) -> bool:
        is_replaced = number - number % STANDING_EVERY in replaced
        is_new = is_replaced or not is_listed
        return saved.name in suspects or (is_new and random.random() < fraction)

    replaced, is_listed = set[int](), False
    volumes = await repository.store.names(VOLUMES)
    for _ in range(_VERIFY_PASSES_MAX):
        suspects, failed, damaged = failed, {}, {}
        survey = partial(_survey, repository, is_chosen, with_newest=not is_listed)
        found, earlier = await survey(), list[str]()
        for _ in range(_VERIFY_PASSES_MAX):
            if found.defects and found.defects != earlier:
                earlier, found = found.defects, await survey()
        budget = Budget(_VERIFY_REQUESTS_MAX, _VERIFY_BYTES_MAX)
        await overlap(check, found.sample, budget, lambda each: each.size_bytes)
        before, volumes = volumes, await repository.store.names(VOLUMES)
        replaced, is_listed = _replaced_volumes(before, volumes), True
        if not replaced and failed.keys() <= suspects.keys():
            break
    if found.is_damaged:
        damaged[VOLUMES] = b""
    problems = sorted([*found.defects, *failed.values()])
    if not found.defects:
        saved_ms = max(saved_ms, await _lost_head_ms(repository, found))
    if not found.defects and found.last_ms < saved_ms:
        problems.append(
            f"{manifest_name(found.next_number)} is missing: the backup ends at"
            f" {format_restore_point(found.last_ms)}, but the cluster has saved up to"
            f" {format_restore_point(saved_ms)}"
        )
    has_unlisted = not problems and await _has_unlisted_uploads(repository, found)
    return VerifyResult(
        count, size_bytes, problems, found.history_records, damaged, found.last_ms, has_unlisted
    )


async def _lost_head_ms(repository: Repository, found: _Survey) -> int:
    """Return the time of the newest restore point whose manifest is lost; -1 for none.

    The controller writes a *head* (a marker object) after each manifest. A head beyond the last
    manifest that was read has two possible causes: its manifest is lost, or the backup has
    continued meanwhile. Listing the manifests after the heads distinguishes the two.
    """
    heads = await repository.heads(found.next_number, _UNLISTED_MAX)
    if not heads or await repository.manifest_numbers(found.next_number, _UNLISTED_MAX):
        return -1
    return max(each.time_ms for each in heads)


async def _has_unlisted_uploads(repository: Repository, found: _Survey) -> bool:
    """Whether the newest manifests were lost, or never written; only heads can tell which.

    A round stores one object per broker before its manifest, so only a second one is evidence.
    """
    after = max(found.last_upload, f"{DATA}/{found.last_ms:014}")
    names = await repository.store.names(DATA, after, _UNLISTED_MAX)
    brokers = [each["broker"] for each in map(_UPLOAD.fullmatch, names) if each]
    has_second = len(set(brokers)) < len(brokers)
    return has_second and not await repository.manifest_numbers(found.next_number, _UNLISTED_MAX)


def _replaced_volumes(before: list[str], after: list[str]) -> set[int]:
    """The numbers of the volumes whose newest edition differs between two listings."""
    try:
        old, new = (dict(map(ManifestPosition.of, names)) for names in (before, after))
    except DamagedObjectError:
        return set()  # `read_manifests` reports the name
    return {number for number in old.keys() & new.keys() if old[number] != new[number]}


async def _survey(
    repository: Repository, is_chosen: Callable[[int, SavedObject], bool], *, with_newest: bool
) -> _Survey:
    """Read the manifests, and choose a sample of the needed objects.

    Args:
        repository: The backup repository.
        is_chosen: Decides on an object, given its manifest's number.
        with_newest: Whether to add the newest object: a small backup's sample may be empty.
    """
    found, old = _Survey(), PackedObjects()
    resets: dict[int, int] = {}  # how many of the old objects precede each partition's last reset
    planner, has_restore_point = RestorePlanner(NEWEST_MS), False
    left_out: SavedObject | None = None
    try:
        async for manifest, is_restorable in read_manifests(repository):
            planner.take(manifest, counts=is_restorable)
            found.last_ms, found.next_number = planner.last_ms, manifest.number + 1
            if is_restorable and manifest.moments and not has_restore_point:
                has_restore_point = True
                found.defects, _ = _find_missing_records(planner)
            if is_restorable and old and manifest.standing is not None:
                found.sample, old = _still_needed(old, resets, manifest.standing), PackedObjects()
            resets |= dict.fromkeys(with_tails(manifest.reset_ids), len(old))
            for each in manifest.objects:
                if each.name.startswith(DATA):
                    found.last_upload = max(found.last_upload, each.name)
                if is_chosen(manifest.number, each):
                    (found.sample if is_restorable else old).append(each)
                    left_out = None
                elif is_restorable:
                    left_out = each
        if not has_restore_point:
            found.defects.append(f"{repository.url} has no restore point; see `backup status`")
        elif not found.defects:
            found.defects, found.history_records = _find_missing_records(planner)
        found.is_damaged = has_restore_point and bool(found.defects)
    except TimeoutError:
        raise
    except (DamagedObjectError, OSError) as error:
        found.defects.append(str(error))
        found.is_damaged = isinstance(error, _DAMAGE_ERRORS)
    if with_newest and left_out is not None:
        found.sample.append(left_out)
    return found


def _still_needed(old: PackedObjects, resets: dict[int, int], horizon: Checkpoint) -> PackedObjects:
    needed = PackedObjects()
    for index, saved in enumerate(old):
        valid = (each for each in saved.pieces if index >= resets.get(each.partition_id, 0))
        if any(is_piece_needed(each, horizon) for each in valid):
            needed.append(saved)
    return needed


def _find_missing_records(planner: RestorePlanner) -> tuple[list[str], int]:
    """Report the records that the backup has lost, and count those that it has not yet copied.

    No other check detects the loss of an old volume of manifests.
    """
    try:
        parts = planner.plan().parts.values()
    except MissingRecordsError as error:
        return [str(error)], 0
    return [], sum(stop - start for part in parts for start, stop in part.gaps)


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
                # A log's start may lie within its first batch.
                follows = position <= header.base_offset or position == piece.base_offset
                if not (follows and position < header.next_offset <= piece.next_offset):
                    problem = f"has offset {header.base_offset} where {position} is expected"
                    raise DamagedObjectError(saved.name, problem)
                position = header.next_offset
        except ProtocolError as exc:
            raise DamagedObjectError(saved.name, f"has a damaged batch: {exc}") from exc
