"""The names and manifests of a backup. Pure."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any

import msgpack

from streambus_broker.objects.sealing import DamagedObjectError
from streambus_protocol import NamedTuple, SavedObject, SavedPiece

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

FORMAT_VERSION = 3
"""Version 2 adds compaction offsets, and 3 tails. A manifest has the lowest version that fits."""
MANIFESTS = "manifests"
HEADS = "heads"
VOLUMES = "volumes"
HORIZONS = "horizons"
PASSES = "passes"
DATA = "data"
REPACKED = "repacked"


# --- manifests -----------------------------------------------------------------------------------


def tail_of(partition_id: int) -> int:
    """The id of a partition's *tail*: a copy of its newer records, saved before its history.

    A tail may have gaps. It is obsolete once the partition's own saved records have passed it.
    """
    return -partition_id


def is_tail(key: int) -> bool:
    """Whether an id in a manifest names a tail. Its absolute value is the partition's id."""
    return key < 0


def with_tails(keys: Sequence[int]) -> set[int]:
    """Add the tails to the ids of a reset, which voids a partition's tail too."""
    return {*keys, *(tail_of(abs(each)) for each in keys)}


class PartitionOffsets(NamedTuple):
    """A partition's leader epoch, start offset and end offset at a restore point.

    ``clean_to`` and ``forget_to`` are the offsets of its committed compaction mark; 0 if there is
    none, or if the mark is a batch in the log.
    """

    leader_epoch: int
    start_offset: int
    end_offset: int
    clean_to: int = 0
    forget_to: int = 0


class SavedRange(NamedTuple):
    """A partition's latest contiguous saved offset range, and its last record's leader epoch."""

    start_offset: int
    next_offset: int
    last_epoch: int


class RestorePoint(NamedTuple):
    """A point in time to which the whole cluster can be restored.

    Attributes:
        time_ms: Milliseconds since 1970; later than the previous restore point.
        ends: The offsets of the partitions that changed since the previous restore point, by
            partition id.
        state: The metadata (`ClusterState.encode`); empty if unchanged since the previous restore
            point.
        is_exact: Whether each transaction is visible in all of its partitions or in none. False if
            a partition was offline or could not commit: it may lack its part of a transaction.
    """

    time_ms: int
    ends: dict[int, PartitionOffsets]
    state: bytes
    is_exact: bool = True


class Checkpoint(NamedTuple):
    """A checkpoint: the accumulated state of all earlier manifests, so readers can skip them.

    Attributes:
        saved: The saved offsets of each partition.
        ends: Each partition's offsets and leader epoch at the newest restore point.
        state: The metadata at that restore point.
        first_ms: The first restore point that can be restored; -1 before there is one.
        last_ms: The newest restore point.
        exact_ms: The newest exact restore point; -1 for none.
    """

    saved: dict[int, SavedRange]
    ends: dict[int, PartitionOffsets]
    state: bytes
    first_ms: int
    last_ms: int
    exact_ms: int

    def needed_from(self, key: int) -> int:
        """The first offset of a partition or a tail that a later restore point may need."""
        end = self.ends.get(abs(key), PartitionOffsets(0, 0, 0))
        return end.end_offset if is_tail(key) else end.start_offset


class Manifest(NamedTuple):
    """The objects and restore points that one step adds to a backup.

    Attributes:
        number: The manifest's number, from 0.
        before: Digest of the manifest before it; empty in the first.
        reset_ids: The partitions whose logs were truncated. They are saved again from the start,
            and later restore points ignore their data in earlier manifests.
        objects: The objects that hold the new batches.
        moments: The restore points whose records are all saved as of this manifest, in order.
        standing: A checkpoint of all earlier manifests; present in every `STANDING_EVERY`-th one.
        writer: The controller's writer id, used to detect cloned clusters (`fencing`); empty for
            none.
    """

    number: int
    before: bytes
    reset_ids: tuple[int, ...]
    objects: tuple[SavedObject, ...]
    moments: tuple[RestorePoint, ...]
    standing: Checkpoint | None
    writer: bytes = b""


class PackedObjects:
    """A list of backup object descriptions, kept encoded to save memory.

    A month of a busy cluster's backup lists about 10⁸ offset ranges.
    """

    def __init__(self) -> None:
        self._rows: list[bytes] = []

    def append(self, saved: SavedObject) -> None:
        """Add an object at the end."""
        self._rows.append(msgpack.packb(saved))

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[SavedObject]:
        return (_object_from_row(*msgpack.unpackb(row)) for row in self._rows)


_INEXACT_KEY = 0
"""An unused partition id that marks a restore point as inexact; earlier releases ignore it."""
STANDING_EVERY = 128
"""The number of manifests merged into one volume object; reading each separately is too slow."""


class ManifestPosition(NamedTuple):
    """A position in a backup's sequence of manifests, as encoded in object names.

    It names a volume (merged manifests) or a horizon (the start of the restorable history).

    Attributes:
        number: The number of the first manifest.
        time_ms: The time of the newest restore point before that manifest; 0 for none. Each rewrite
            of a volume adds 1, to give the new version its own name.
    """

    number: int
    time_ms: int

    def name(self, folder: str) -> str:
        """Return the object name that encodes this position, within ``folder``."""
        return f"{folder}/{self.number:012}-{self.time_ms:014}"

    def next_version(self) -> ManifestPosition:
        """Return the position that names the next rewritten version of this manifest volume."""
        return ManifestPosition(self.number, self.time_ms + 1)

    @classmethod
    def of(cls, name: str) -> ManifestPosition:
        """Parse an object name.

        Raises:
            DamagedObjectError: It is not the name of a volume or a horizon.
        """
        try:
            number, time_ms = map(int, name.rpartition("/")[2].split("-"))
        except ValueError:
            raise DamagedObjectError(name, "does not belong to a backup") from None
        return cls(number, time_ms)


def repacked_name(version: ManifestPosition, unique: int) -> str:
    """Build the name of a repacked data object from the volume version that will list it."""
    return f"{version.name(REPACKED)}-{unique:016x}"


def parse_volume_version(name: str) -> ManifestPosition | None:
    """Parse the volume version from a repacked object's name; None for an unrelated file."""
    try:
        return ManifestPosition.of(name.rpartition("-")[0])
    except DamagedObjectError:
        return None


def manifest_name(number: int) -> str:
    """The name of a manifest's object."""
    return f"{MANIFESTS}/{number:012}"


def encode_manifest(manifest: Manifest) -> bytes:
    """Encode a manifest as the body of a backup object."""
    return zlib.compress(msgpack.packb(_manifest_to_row(manifest)), 1)


def encode_volume(manifests: Sequence[tuple[Manifest, bytes]]) -> bytes:
    """Encode several manifests and their digests as the body of one backup object (a volume)."""
    packer = msgpack.Packer()  # one call for all rows would hold the interpreter lock for long
    rows = [packer.pack([digest, *_manifest_to_row(manifest)]) for manifest, digest in manifests]
    return zlib.compress(packer.pack_array_header(len(rows)) + b"".join(rows), 1)


def decode_volume(name: str, body: bytes | memoryview) -> list[tuple[Manifest, bytes]]:
    """Read the output of `encode_volume`.

    Raises:
        DamagedObjectError: The body is malformed, or was written by a later release.
    """
    try:
        packed = zlib.decompress(body)
        unpacker = msgpack.Unpacker(strict_map_key=False, max_buffer_size=len(packed))
        unpacker.feed(packed)
        rows = (unpacker.unpack() for _ in range(unpacker.read_array_header()))
        return [(_manifest_from_row(name, row), digest) for digest, *row in rows]
    except (TypeError, ValueError, zlib.error, msgpack.UnpackException) as exc:
        raise DamagedObjectError(name, f"is not a valid volume: {exc}") from exc


def decode_manifest(name: str, body: bytes | memoryview) -> Manifest:
    """Read the output of `encode_manifest`.

    Raises:
        DamagedObjectError: The body is malformed, or was written by a later release.
    """
    try:
        return _manifest_from_row(
            name, msgpack.unpackb(zlib.decompress(body), strict_map_key=False)
        )
    except (TypeError, ValueError, zlib.error, msgpack.UnpackException) as exc:
        raise DamagedObjectError(name, f"is not a valid manifest: {exc}") from exc


def _manifest_to_row(manifest: Manifest) -> list[Any]:
    restore_points = [
        (time_ms, _offsets_to_rows(ends) | ({} if is_exact else {_INEXACT_KEY: (0, 0, 0)}), state)
        for time_ms, ends, state, is_exact in manifest.moments
    ]
    number, before, restarted, objects, _, checkpoint, writer = manifest
    stored = None if checkpoint is None else _checkpoint_to_row(checkpoint)
    version = _version_of(manifest)
    return [version, number, before, restarted, objects, restore_points, stored, writer]


def _version_of(manifest: Manifest) -> int:
    checkpoint = manifest.standing
    listed = [each.ends for each in manifest.moments] + ([checkpoint.ends] if checkpoint else [])
    pieces = [piece.partition_id for each in manifest.objects for piece in each.pieces]
    ids = (*listed, pieces, manifest.reset_ids, checkpoint.saved if checkpoint else ())
    if any(is_tail(min(each, default=0)) for each in ids):
        return FORMAT_VERSION
    return 2 if any(each.clean_to for ends in listed for each in ends.values()) else 1


def _checkpoint_to_row(checkpoint: Checkpoint) -> list[Any]:
    saved, ends, state, first_ms, last_ms, exact_ms = checkpoint
    if exact_ms != last_ms:
        ends = {**ends, _INEXACT_KEY: PartitionOffsets(0, 0, exact_ms)}
    return [saved, _offsets_to_rows(ends), state, first_ms, last_ms]


def _restore_point_from_row(time_ms: int, ends: dict[int, list[int]], state: bytes) -> RestorePoint:
    is_exact = ends.pop(_INEXACT_KEY, None) is None
    return RestorePoint(time_ms, _offsets_from_rows(ends), state, is_exact)


def _manifest_from_row(name: str, row: list[Any]) -> Manifest:
    version, *fields = row
    if version not in (1, 2, FORMAT_VERSION):
        raise DamagedObjectError(name, f"has format {version}: reading it needs a later release")
    number, before, restarted, objects, restore_points, checkpoint, *writer = fields
    return Manifest(
        number,
        before,
        tuple(restarted),
        tuple(_object_from_row(*each) for each in objects),
        tuple(_restore_point_from_row(*each) for each in restore_points),
        None if checkpoint is None else _checkpoint_from_row(*checkpoint),
        *writer,
    )


def _object_from_row(
    name: str, size_bytes: int, digest: bytes, pieces: list[list[int]]
) -> SavedObject:
    return SavedObject(name, size_bytes, digest, tuple(SavedPiece(*each) for each in pieces))


def _offsets_to_rows(ends: dict[int, PartitionOffsets]) -> dict[int, tuple[int, ...]]:
    return {key: each if each.clean_to else each[:3] for key, each in ends.items()}


def _offsets_from_rows(rows: dict[int, list[int]]) -> dict[int, PartitionOffsets]:
    return {partition_id: PartitionOffsets(*each) for partition_id, each in rows.items()}


def _checkpoint_from_row(
    saved: dict[int, list[int]],
    ends: dict[int, list[int]],
    state: bytes,
    first_ms: int,
    last_ms: int,
) -> Checkpoint:
    ranges = {partition_id: SavedRange(*each) for partition_id, each in saved.items()}
    mark = ends.pop(_INEXACT_KEY, None)
    exact_ms = last_ms if mark is None else PartitionOffsets(*mark).end_offset
    return Checkpoint(ranges, _offsets_from_rows(ends), state, first_ms, last_ms, exact_ms)
