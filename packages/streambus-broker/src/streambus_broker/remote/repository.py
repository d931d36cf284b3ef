"""Reads and writes the objects of remote logs, without a cache."""

from __future__ import annotations

import contextlib
import zlib
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import msgpack
from xxhash import xxh3_128_digest

from streambus_broker.objects.key_file import load_key
from streambus_broker.objects.overlap import Budget, overlap
from streambus_broker.objects.sealing import (
    LOGS,
    OWNER,
    DamagedObjectError,
    ObjectBuilder,
    decode_object,
)
from streambus_broker.objects.store import open_store
from streambus_broker.remote.manifest import FORMAT_VERSION, Extent, Manifest, clip, summarize
from streambus_broker.remote.names import parse_name, partition_folder
from streambus_broker.remote.segment import (
    FOOTER_BYTES,
    Chunk,
    SegmentBuilder,
    only_chunk,
    part_name,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection, Iterator

    from streambus_broker.environment import Environment, ObjectStore

_PAGE_NAMES = 1000  # as in the responses of S3
_PARTITIONS_PER_LISTING = 64
_SMALL_OBJECT_BYTES = 256 * 1024


class TierRepository:
    """The remote logs in one folder or bucket.

    Every request raises OSError if the store fails. A read raises FileNotFoundError for a missing
    object, and DamagedObjectError for a corrupt one.

    Attributes:
        store: The folder or bucket.
        key: The encryption key; None for no encryption.
    """

    def __init__(self, store: ObjectStore, key: bytes | None) -> None:
        self.store = store
        self.key = key
        self._large_objects = Budget(1)

    async def check_access(self) -> None:
        """Raise OSError for a wrong key or an unmounted share, which must not look like damage."""
        try:
            decode_object(OWNER, await self.store.read(OWNER), self.key)
        except DamagedObjectError:
            raise OSError(f"it needs another tier_key, or {OWNER!r} is damaged") from None

    async def names(self, partition_id: int) -> list[str]:
        """List a partition's objects in order."""
        return await self.store.names(partition_folder(partition_id))

    async def partition_ids(self, known: Collection[int] = ()) -> set[int]:
        """Find the partitions that have objects, with at most one page of names from each.

        The ``known`` partitions divide the names into ranges, whose listings overlap.
        """
        found: set[int] = set()
        limit = max(_PAGE_NAMES, len(known))  # a folder reads all its subfolders for each page

        async def search(bounds: tuple[str, str]) -> None:
            after, stop = bounds
            while after < stop:
                names = await self.store.names(LOGS, after, limit)
                found.update(parts.partition_id for name in names if (parts := parse_name(name)))
                if len(names) < limit:
                    return
                last = parse_name(names[-1])
                after = f"{partition_folder(last.partition_id)}/~" if last else names[-1]

        step = _PARTITIONS_PER_LISTING
        starts = sorted(map(partition_folder, known))[step::step]
        await overlap(search, pairwise(["", *starts, "~"]), Budget(16))
        return found

    async def write_segment(self, builder: SegmentBuilder) -> Extent:
        """Finish and store a segment; return its entry for a manifest."""
        segment, data = builder.finish()
        await self._create(segment.name, data)
        return segment

    async def copy_head(self, segment: Extent, name: str) -> Extent:
        """If a segment has batches beyond its extent, store a copy without them under a new name.

        Returns:
            The same offsets in the copy, or ``segment`` if it needs none.
        """
        chunks = _decode_index(segment.name, segment.position, await self._read_part(segment))
        if chunks[-1].end_offset <= (end := segment.end_offset):
            return segment
        async with self._large_objects.hold():
            builder = SegmentBuilder(name, self.key, chunks[0].start_offset, segment.size_bytes)
            for part in (each for each in chunks if each.start_offset < end):
                builder.copy_chunk(await self.read_chunk(part), end)
            if builder.end_offset < end:  # the extent ends in a gap between two batches
                return segment
            return clip([await self.write_segment(builder)], segment.start_offset, end)[0]

    async def write_manifest(self, name: str, manifest: Manifest) -> None:
        """Store a manifest."""
        builder = ObjectBuilder(name, self.key)
        builder.add(zlib.compress(msgpack.packb((FORMAT_VERSION, name, *manifest)), 1))
        await self._create(name, builder.finish())

    async def _create(self, name: str, data: memoryview) -> None:
        try:
            await self.store.create(name, data)
        except FileExistsError as error:  # names are unique, so a retry may have met its own write
            with contextlib.suppress(FileNotFoundError):
                if xxh3_128_digest(await self.store.read(name)) == xxh3_128_digest(data):
                    return
            raise OSError(f"the store has refused {name}: {error}") from None

    async def read_manifest(self, name: str) -> Manifest:
        """Read a whole manifest; the caller clips it."""
        body = decode_object(name, await self.store.read(name), self.key)
        with _parsing(name):
            epochs, *lists = _unpack(name, zlib.decompress(body))
            return Manifest(epochs, *(tuple(Extent(*row) for row in rows) for rows in lists))

    async def segments(self, manifest: Manifest) -> AsyncIterator[Extent]:
        """Yield all segments of a clipped manifest in order, reading its older manifests."""
        for older in manifest.older:
            full = await self.read_manifest(older.name)
            for segment in clip(full.segments, older.start_offset, older.end_offset):
                yield segment
        for segment in manifest.segments:
            yield segment

    async def read_index(self, segment: Extent) -> tuple[Extent, ...]:
        """List the chunks within a segment's extent."""
        chunks = _decode_index(segment.name, segment.position, await self._read_part(segment))
        return clip(chunks, segment.start_offset, segment.end_offset)

    async def chunks_of(self, segment: Extent) -> tuple[Extent, ...]:
        """Like `read_index`, but without a request for a small segment, which may be missing."""
        return (chunk,) if (chunk := only_chunk(segment)) else await self.read_index(segment)

    async def read_chunk(self, chunk: Extent) -> Chunk:
        """Read and verify a chunk."""
        return _decode_chunk(chunk, await self._read_part(chunk))

    async def verify_segment(
        self, segment: Extent, budget: Budget, is_sampled: Callable[[], bool] = lambda: True
    ) -> int:
        """Read a segment's index and its sampled chunks; return the size of their batches.

        Each request takes room in ``budget``. A small segment costs one request.
        """
        name, position, chunk = segment.name, segment.position, only_chunk(segment)
        first = 0 if chunk and is_sampled() else position
        size_bytes = position + segment.stored_bytes + FOOTER_BYTES - first
        async with budget.hold(size_bytes):
            data = memoryview(await self.store.read_range(name, first, size_bytes))
        index = data[position - first : -FOOTER_BYTES]
        chunks = _decode_index(name, position, self._unseal(segment, index))
        if int.from_bytes(data[-FOOTER_BYTES:]) != position:
            raise DamagedObjectError(name, "is damaged: its footer does not point to its index")
        if chunk and not first:
            return len(_decode_chunk(chunk, self._unseal(chunk, data[:position])).batches)

        async def read(part: Extent) -> int:
            return len((await self.read_chunk(part)).batches)

        parts = () if chunk else clip(chunks, segment.start_offset, segment.end_offset)
        sampled = (each for each in parts if is_sampled())
        return sum(await overlap(read, sampled, budget, lambda each: each.stored_bytes))

    @contextlib.asynccontextmanager
    async def whole_object(self, name: str) -> AsyncIterator[bytes | memoryview]:
        """Read an object of unknown size. Calls may overlap: only one holds a large object."""
        head = await self.store.read_range(name, 0, _SMALL_OBJECT_BYTES)
        if len(head) < _SMALL_OBJECT_BYTES:
            yield head
        else:
            async with self._large_objects.hold():
                yield await self.store.read(name)

    async def describe_segment(self, name: str) -> Extent:
        """Rebuild a segment's entry for a manifest. Cost: the whole segment is downloaded."""
        async with self.whole_object(name) as data:
            position = int.from_bytes(data[-FOOTER_BYTES:])
            index = data[position:-FOOTER_BYTES]
        body = decode_object(part_name(name, position), index, self.key)
        chunks = _decode_index(name, position, body)
        return summarize(name, chunks)._replace(position=position, stored_bytes=len(index))

    async def _read_part(self, part: Extent) -> bytes | memoryview:
        sealed = await self.store.read_range(part.name, part.position, part.stored_bytes)
        return self._unseal(part, sealed)

    def _unseal(self, part: Extent, sealed: bytes | memoryview) -> bytes | memoryview:
        return decode_object(part_name(part.name, part.position), sealed, self.key)


def open_repository(url: str, key_file: str, environment: Environment) -> TierRepository:
    """Open the store at a URL, without sending a request.

    Raises:
        BackupError: The URL or the key file cannot be used.
    """
    return TierRepository((environment.object_store or open_store)(url), load_key(key_file))


def _decode_chunk(chunk: Extent, body: bytes | memoryview) -> Chunk:
    with _parsing(chunk.name):
        table = _unpack(part_name(chunk.name, chunk.position), body[chunk.size_bytes :])
        return Chunk(memoryview(body)[: chunk.size_bytes], table)


def _decode_index(name: str, position: int, body: bytes | memoryview) -> list[Extent]:
    with _parsing(name):
        return [Extent(name, *row) for row in _unpack(part_name(name, position), body)]


def _unpack(name: str, body: bytes | memoryview) -> list[Any]:
    version, written_as, *fields = msgpack.unpackb(body, use_list=False)
    if version != FORMAT_VERSION:
        raise ValueError(f"format version {version} needs a later release")
    if written_as != name:
        raise ValueError("it was replaced by another object")
    return list(fields)


@contextlib.contextmanager
def _parsing(name: str) -> Iterator[None]:
    try:
        yield
    except (TypeError, ValueError, zlib.error, msgpack.UnpackException) as exc:
        raise DamagedObjectError(name, f"cannot be read: {exc}") from exc
