"""The reader of remote records, which all of a broker's readers share.

A query walks from a log's manifest down to its chunks in a task, and its result is cached. The
caller gets RemotePendingError meanwhile, and repeats the query. So no query needs two cache entries
at once, and each progresses with a cache of any size. Only a few queries walk at a time, because
each holds up to two manifests.
"""

from __future__ import annotations

import asyncio
import sys
from bisect import bisect_right
from collections import deque
from contextlib import contextmanager, suppress
from functools import partial
from itertools import dropwhile, islice
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.errors import BackupError, RemotePendingError, RemoteReadError
from streambus_broker.log.compaction import is_control
from streambus_broker.log.remote_reads import when_downloaded
from streambus_broker.log.time_search import find_in_batch
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_broker.remote.cache import ENTRY_BYTES_MIN, DownloadCache
from streambus_broker.remote.manifest import Manifest, clip
from streambus_broker.remote.read_ahead import WINDOW_BYTES_MAX, ReadAhead, Window
from streambus_broker.remote.segment import only_chunk
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Mapping

    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.log.time_search import FoundRecord
    from streambus_broker.log.transactions import AbortedBatches
    from streambus_broker.remote.manifest import Extent
    from streambus_broker.remote.repository import TierRepository
    from streambus_broker.remote.segment import Chunk
    from streambus_protocol import BatchHeader

_ValueT = TypeVar("_ValueT")

_REQUESTS_MAX, _QUERIES_MAX = 192, 32
_EXTENT_BYTES = 450  # an `Extent` with its name and numbers, in memory
_JOINED_CHUNKS_MAX = 128  # bounds the time for which one read occupies the event loop
_INDEXES_AHEAD_MAX = 16
_PROBLEMS_MAX = 16
_OUTAGE_S = 60.0
"""How long a failure of the store is reported if no reader tries again."""


class _Read(NamedTuple):
    """The chunks from which one read took its batches, each with its extent's end offset."""

    ends: list[int]
    chunks: list[Chunk]

    def is_aborted(self, transaction_id: int, offset: int, /) -> bool:
        return self.chunks[bisect_right(self.ends, offset)].is_aborted(transaction_id, offset)


class RemoteReader:
    """Implements `log.remote_reads.RemoteReads`.

    Args:
        repository: Returns the opened store.
        cache_bytes: The memory for downloads; a quarter of it holds manifests, indexes and results.
        wake: Called when a log's pending reads should be repeated.
        catch_up: Waits until the logs' pointers are current; returns whether they are.

    Attributes:
        read_bytes: Bytes of remote batches returned to readers.
        download_bytes: Bytes of chunks downloaded.
        download_count: Manifests, indexes and chunks requested from the store.
        error_count: Requests that failed.
    """

    def __init__(
        self,
        repository: Callable[[], TierRepository],
        cache_bytes: int,
        wake: Callable[[PartitionLog], None],
        catch_up: Callable[[], Awaitable[bool]],
    ) -> None:
        self.read_bytes = self.download_bytes = self.download_count = self.error_count = 0
        self._repository = repository
        self._wake = wake
        self._catch_up = catch_up
        self._now_s = asyncio.get_running_loop().time
        self._chunks = DownloadCache(cache_bytes - cache_bytes // 4)
        self._lookups = DownloadCache(cache_bytes // 8, _measure)
        self._results = DownloadCache(cache_bytes // 8)  # manifests would evict them
        # A `Budget` admits one waiter per iteration of the event loop, which would limit a replay.
        self._requests = asyncio.Semaphore(_REQUESTS_MAX)
        self._queries = asyncio.Semaphore(_QUERIES_MAX)
        self._ahead = ReadAhead(cache_bytes // 2)
        self._last_read: tuple[Hashable, int, _Read] | None = None
        self._ever_damaged: set[int] = set()  # partition ids
        self._damage: dict[str, tuple[PartitionLog, int]] = {}  # where each error was met
        self._outage: tuple[float, str] | None = None  # its latest error, with the time

    @property
    def cache_bytes(self) -> int:
        """The memory in use."""
        return self._chunks.size_bytes + self._lookups.size_bytes + self._results.size_bytes

    def problems(self) -> list[RemoteReadError]:
        """The known damage, and a recent failure of the store."""
        found = [RemoteReadError(ErrorCode.CORRUPT_BATCH, each) for each in self._damage]
        if self._outage and self._now_s() < self._outage[0] + _OUTAGE_S:
            found.append(RemoteReadError(ErrorCode.STORAGE_FAILED, self._outage[1]))
        return found

    async def recheck_damage(self, logs: Mapping[tuple[str, int], PartitionLog]) -> None:
        """Repeat the reads that met damage; forget it if it was repaired or has left ``logs``."""
        for detail, (log, offset) in list(self._damage.items()):
            try:
                if logs.get((log.topic, log.partition)) is log:
                    await when_downloaded(partial(self._chunk_at, log, offset))
            except RemoteReadError as error:
                if error.code != ErrorCode.CORRUPT_BATCH or error.detail == detail:
                    continue
            self._damage.pop(detail, None)

    def close(self) -> None:
        """Cancel the downloads."""
        self._results.close()
        self._lookups.close()
        self._chunks.close()

    # --- synchronous reads ---------------------------------------------------------------------

    def read(
        self, log: PartitionLog, offset: int, stop: int, bytes_max: int, at_least_one: bool
    ) -> bytes | None:
        """See `RemoteReads`."""
        if (found := self._chunk_at(log, offset)) is None:
            return None
        parts, finished, used = list[bytes](), [], _Read([], [])
        while found:
            extent, chunk = found
            rows = chunk.rows(max(offset, extent.start_offset), min(stop, extent.end_offset))
            batches, is_finished = chunk.read(rows, bytes_max, at_least_one and not parts)
            parts.append(batches)
            used.ends.append(extent.end_offset)
            used.chunks.append(chunk)
            bytes_max -= len(batches)
            self.read_bytes += len(batches)
            if not is_finished:
                break
            self._chunks.unpin(_key(extent))
            finished.append(extent)
            has_more = extent.end_offset < stop and len(parts) < _JOINED_CHUNKS_MAX
            found = self._cached_at(log, extent.end_offset, bytes_max) if has_more else None
        if finished:
            window = self._ahead.advance(log.partition_id, finished)
            self._read_ahead(log, finished[-1].end_offset, stop, window)
        self._last_read = self._version(log), offset, used
        return b"".join(parts)

    def aborted(self, log: PartitionLog, offset: int) -> AbortedBatches:
        """See `RemoteReads`."""
        if self._last_read is not None and self._last_read[:2] == (self._version(log), offset):
            return self._last_read[2]
        found = self._chunk_at(log, offset)
        return log.transactions if found is None else found[1]

    def is_pending(self, log: PartitionLog, offset: int) -> bool:
        """See `RemoteReads`."""
        try:
            self._chunk_at(log, offset)
        except (RemotePendingError, RemoteReadError) as error:
            return isinstance(error, RemotePendingError)
        return False

    def headers(self, log: PartitionLog, start: int, stop: int) -> Iterator[BatchHeader]:
        """See `RemoteReads`."""
        while start < stop and (found := self._chunk_at(log, start)):
            extent, chunk = found
            self._chunks.unpin(_key(extent))
            window = self._ahead.advance(log.partition_id, [extent])
            self._read_ahead(log, extent.end_offset, stop, window)
            bounds = max(start, extent.start_offset), min(stop, extent.end_offset)
            yield from (header for header, _, _ in chunk.scan(*bounds))
            start = extent.end_offset

    def find_timestamp(self, log: PartitionLog, timestamp_ms: int) -> FoundRecord | None:
        """See `RemoteReads`."""
        bounds, remote = (log.earliest_offset, log.local_start_offset), log.remote
        if remote and remote.end_offset >= bounds[1] and remote.max_timestamp_ms < timestamp_ms:
            return None
        return self._query(self._find_timestamp, log, *bounds, timestamp_ms)

    def max_timestamp_ms(self, log: PartitionLog) -> int:
        """See `RemoteReads`."""
        return self._query(self._max_timestamp_ms, log, log.earliest_offset, log.local_start_offset)

    def count_markers(self, log: PartitionLog, start: int, stop: int) -> int:
        """See `RemoteReads`."""
        return self._query(self._count_markers, log, start, stop)

    def epochs(self, log: PartitionLog) -> tuple[tuple[int, int], ...]:
        """See `RemoteReads`."""
        return self._query(self._epochs, log, log.local_start_offset)

    def _chunk_at(self, log: PartitionLog, offset: int) -> tuple[Extent, Chunk] | None:
        """The chunk with the first batch from an offset on; None if that batch is local."""
        while extents := self._locate(log, offset):
            chunk = self._chunk(log, extent := extents[0])
            if chunk.rows(max(offset, extent.start_offset), extent.end_offset):
                return extent, chunk
            offset = extent.end_offset  # the extent was clipped inside an offset gap
        return None

    def _cached_at(
        self, log: PartitionLog, offset: int, bytes_max: int
    ) -> tuple[Extent, Chunk] | None:
        """Like `_chunk_at`, but None unless the chunk is downloaded, and fits as a whole."""
        with suppress(RemotePendingError, RemoteReadError):  # reported once a reader gets there
            for extent in self._locate(log, offset)[:1]:
                if extent.size_bytes <= bytes_max and self._chunks.has_value(_key(extent)):
                    return clip([extent], offset, sys.maxsize)[0], self._chunk(log, extent)
        return None

    def _locate(self, log: PartitionLog, offset: int) -> tuple[Extent, ...]:
        """Find the first chunk that ends after an offset, and those that are known to follow."""
        offset, version = max(offset, log.earliest_offset), self._version(log)
        if offset >= log.local_start_offset:
            return ()
        if run := self._ahead.find(version, offset, self._now_s()):
            self._results.discard((self._open_run, version, (offset, log.local_start_offset)))
            return run.chunks_from(offset)
        return self._query(self._open_run, log, offset, log.local_start_offset)

    def _read_ahead(self, log: PartitionLog, offset: int, stop: int, window: Window) -> None:
        (count, size_bytes), wake = window, partial(self._wake, log)
        try:
            while (
                offset < stop
                and not self._chunks.is_busy
                and (extents := self._locate(log, offset))
            ):
                for extent in extents:
                    if (key := _key(extent)) not in self._chunks:
                        load = partial(self._download_chunk, log, extent)
                        if not self._chunks.prefetch(key, load, wake, extent.stored_bytes):
                            return
                    offset, count = extent.end_offset, count - 1
                    size_bytes -= extent.stored_bytes + ENTRY_BYTES_MIN
                    if offset >= stop or count <= 0 or size_bytes <= 0:
                        return
        except RemotePendingError as pending:  # the next run
            left = Window(count, size_bytes)
            pending.done.add_done_callback(lambda _: self._read_ahead(log, offset, stop, left))
        except RemoteReadError:
            pass  # reported once a reader gets there

    def _chunk(self, log: PartitionLog, extent: Extent) -> Chunk:
        load, wake = partial(self._download_chunk, log, extent), partial(self._wake, log)
        return self._chunks.get(_key(extent), load, wake, extent.stored_bytes)

    def _version(self, log: PartitionLog) -> Hashable:
        """Changes whenever the records below a log's local start may have been replaced.

        A new manifest usually only adds segments. After damage, it may be a repair.
        """
        is_damaged = log.partition_id in self._ever_damaged
        manifest = log.remote.manifest if is_damaged and log.remote else None
        return log.partition_id, log.leader_epoch, log.setbacks, manifest

    def _query(
        self, run: Callable[..., Awaitable[_ValueT]], log: PartitionLog, *arguments: Hashable
    ) -> _ValueT:
        """Return the cached result of ``run(log, *arguments)``, or start it."""

        async def walk() -> _ValueT:
            async with self._queries:
                return await run(log, *arguments)

        key = run, self._version(log), arguments
        result = self._results.get(key, walk, partial(self._wake, log))
        self._results.unpin(key)
        return result

    # --- queries, which run in tasks -----------------------------------------------------------

    async def _manifest(self, log: PartitionLog) -> Manifest:
        """Return a log's manifest, clipped by its pointer.

        Raises:
            RemoteReadError: It cannot be read.
        """
        if (remote := log.remote) is None:
            return Manifest()
        with self._noting_damage(log, remote.start_offset):
            try:
                whole = await self._look_up(self._read_manifest, remote.manifest)
            except RemoteReadError as error:
                if error.code != ErrorCode.CORRUPT_BATCH or (
                    await self._catch_up() and log.remote and log.remote.manifest == remote.manifest
                ):
                    raise
                detail = "this broker's metadata is behind, and may name a deleted manifest"
                raise RemoteReadError(ErrorCode.STORAGE_FAILED, detail) from None
        return whole.clipped(remote.start_offset, remote.end_offset)

    async def _look_up(self, read: Callable[..., Awaitable[_ValueT]], part: Hashable) -> _ValueT:
        """Read a manifest or an index through the cache."""
        value = await when_downloaded(
            lambda: self._lookups.get(part, partial(read, part), _no_wake)
        )
        self._lookups.unpin(part)
        self._lookups.trim_soon()
        return value

    async def _epochs(self, log: PartitionLog, _local_start: int) -> tuple[tuple[int, int], ...]:
        return (await self._manifest(log)).epochs

    async def _next_chunks(
        self, log: PartitionLog, start: int, stop: int, is_needed: Callable[[Extent], bool] | None
    ) -> tuple[Extent, ...]:
        """Find the first needed chunk of a range; return it with the rest of its segment.

        Without ``is_needed``, all chunks are needed, and those of small segments may follow.

        An extent that is not needed is skipped with all its children. Extents also cover the
        offsets without records, so a range between two extents is damage.
        """
        remote, manifest = log.remote, await self._manifest(log)
        waiting = deque(clip(manifest.older + manifest.segments, start, stop))
        at, end = (max(start, remote.start_offset), remote.end_offset) if remote else (0, 0)
        while waiting and waiting[0].start_offset <= at:
            extent = waiting.popleft()
            bounds = first, at = extent.start_offset, extent.end_offset
            if is_needed and not is_needed(extent):
                continue
            with self._noting_damage(log, first):
                if not extent.stored_bytes:
                    older, at = await self._look_up(self._read_manifest, extent.name), first
                    waiting.extendleft(reversed(clip(older.segments, *bounds)))
                    continue
                if chunk := only_chunk(extent):
                    chunks: tuple[Extent, ...] = (chunk,)
                else:
                    chunks = clip(await self._look_up(self._read_index, _whole(extent)), *bounds)
            if is_needed:
                chunks = tuple(dropwhile(lambda each: not is_needed(each), chunks))
            elif chunks:
                chunks += tuple(islice(_small_segments(waiting, at), self._ahead.chunks_per_log()))
                self._prefetch_indexes(waiting, WINDOW_BYTES_MAX - extent.size_bytes)
            if chunks:
                return chunks
        if at < min(end, stop):
            after = waiting[0].start_offset if waiting else min(end, stop)
            detail = f"a segment of {log.topic}[{log.partition}] before offset {after} is missing"
            with self._noting_damage(log, at):
                raise self._damaged(detail)
        if end < stop:  # never skip records
            detail = f"this broker does not know yet where the records before offset {stop} are"
            raise RemoteReadError(ErrorCode.STORAGE_FAILED, detail)
        return ()

    def _prefetch_indexes(self, following: Iterable[Extent], size_bytes: int) -> None:
        """Medium segments need their indexes, which would otherwise be read one by one."""
        for each in islice(following, _INDEXES_AHEAD_MAX):
            if size_bytes <= 0 or not each.stored_bytes:
                break
            size_bytes -= each.size_bytes
            if not only_chunk(each):
                load = partial(self._read_index, whole := _whole(each))
                self._lookups.prefetch(whole, load, _no_wake, each.stored_bytes)

    async def _scan(
        self, log: PartitionLog, extent: Extent
    ) -> Iterator[tuple[BatchHeader, memoryview, int]]:
        chunk = await when_downloaded(partial(self._chunk, log, extent))
        self._chunks.unpin(_key(extent))
        return chunk.scan(extent.start_offset, extent.end_offset)

    async def _open_run(self, log: PartitionLog, start: int, stop: int) -> tuple[Extent, ...]:
        version = self._version(log)
        if chunks := await self._next_chunks(log, start, stop, None):
            self._ahead.add(version, start, chunks, self._now_s())
        return chunks[:1]

    async def _find_timestamp(
        self, log: PartitionLog, start: int, stop: int, wanted_ms: int
    ) -> FoundRecord | None:
        def is_needed(extent: Extent) -> bool:
            return extent.max_timestamp_ms >= wanted_ms

        while chunks := await self._next_chunks(log, start, stop, is_needed):
            for header, batch, time_ms in await self._scan(log, chunks[0]):
                if time_ms >= wanted_ms and (
                    found := find_in_batch(header, batch, time_ms, start, wanted_ms)
                ):
                    return found
            start = chunks[0].end_offset
        return None

    async def _max_timestamp_ms(self, log: PartitionLog, start: int, stop: int) -> int:
        largest_ms = -1

        def is_needed(extent: Extent) -> bool:
            nonlocal largest_ms
            if not extent.is_clipped:
                largest_ms = max(largest_ms, extent.max_timestamp_ms)
            return extent.max_timestamp_ms > largest_ms

        while chunks := await self._next_chunks(log, start, stop, is_needed):
            largest_ms = max([largest_ms, *(each[2] for each in await self._scan(log, chunks[0]))])
            start = chunks[0].end_offset
        return largest_ms

    async def _count_markers(self, log: PartitionLog, start: int, stop: int) -> int:
        count = 0

        def is_needed(extent: Extent) -> bool:
            nonlocal count
            count += 0 if extent.is_clipped else extent.marker_count
            return extent.is_clipped and extent.marker_count > 0

        while chunks := await self._next_chunks(log, start, stop, is_needed):
            count += sum(is_control(each[0]) for each in await self._scan(log, chunks[0]))
            start = chunks[0].end_offset
        return count

    # --- downloads -----------------------------------------------------------------------------

    async def _read_manifest(self, name: str) -> Manifest:
        return await self._download(name, lambda each: each.read_manifest(name))

    async def _read_index(self, segment: Extent) -> tuple[Extent, ...]:
        return await self._download(segment.name, lambda each: each.read_index(segment))

    async def _download_chunk(self, log: PartitionLog, extent: Extent) -> Chunk:
        with self._noting_damage(log, extent.start_offset):
            chunk = await self._download(extent.name, lambda each: each.read_chunk(extent))
        self.download_bytes += extent.stored_bytes
        return chunk

    async def _download(
        self, name: str, read: Callable[[TierRepository], Awaitable[_ValueT]]
    ) -> _ValueT:
        self.download_count += 1
        try:
            async with self._requests:
                try:
                    value = await read(self._repository())
                except (FileNotFoundError, DamagedObjectError) as error:
                    await self._repository().check_access()
                    if isinstance(error, DamagedObjectError):
                        raise
                    raise DamagedObjectError(name, "is missing") from None
        except DamagedObjectError as error:
            raise self._damaged(f"the remote object {error}") from None
        except (OSError, BackupError) as error:
            self.error_count += 1
            self._outage = self._now_s(), f"the tier's store cannot be read: {error}"
            raise RemoteReadError(ErrorCode.STORAGE_FAILED, self._outage[1]) from None
        self._outage = None
        return value

    def _damaged(self, detail: str) -> RemoteReadError:
        self.error_count += 1
        return RemoteReadError(ErrorCode.CORRUPT_BATCH, f"{detail}; run `streambus tier verify`")

    @contextmanager
    def _noting_damage(self, log: PartitionLog, offset: int) -> Iterator[None]:
        try:
            yield
        except RemoteReadError as error:
            if error.code == ErrorCode.CORRUPT_BATCH:
                self._ever_damaged.add(log.partition_id)
                if len(self._damage) < _PROBLEMS_MAX:
                    self._damage[error.detail] = log, offset
            raise


def _small_segments(segments: Iterable[Extent], offset: int) -> Iterator[Extent]:
    """The chunks of the leading small segments from an offset on, up to a gap."""
    for each in segments:
        if each.start_offset != offset or (chunk := only_chunk(each)) is None:
            return
        yield chunk
        offset = each.end_offset


def _whole(segment: Extent) -> Extent:
    return segment._replace(start_offset=0, end_offset=sys.maxsize, is_clipped=False)


def _no_wake() -> None:
    """A query waits for its lookups itself."""


def _key(part: Extent) -> tuple[str, int]:
    return part.name, part.position


def _measure(result: Any) -> int:
    if isinstance(result, Manifest):
        return sum(map(_measure, result))
    return _EXTENT_BYTES * len(result) if isinstance(result, tuple) else 0
