"""Read a partition and its copy side by side, and compare them.

The offset up to which a copy matches is stored, so that a cutover compares only the rest.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_client import TopicPartition
from streambus_client.errors import ClientError, NotAllowedError, OffsetOutOfRangeError
from streambus_migrate.checking.first_reads import FirstRead, read_first
from streambus_migrate.checking.meter import Meter
from streambus_migrate.checking.stranded import Divergence, find_divergences
from streambus_migrate.checkpoints import partition_key
from streambus_migrate.comparison import (
    ComparableBatch,
    Comparison,
    Difference,
    wrap_source_batch,
    wrap_target_batch,
)
from streambus_migrate.errors import SourceError, SourceRefusalError
from streambus_migrate.source.fetcher import fetch_committed
from streambus_migrate.source.inventory import EARLIEST, LATEST, list_offsets
from streambus_migrate.switching.concurrency import map_concurrently, run_concurrently
from streambus_migrate.target import MigrationState, fetch_migration_states, read_batches
from streambus_protocol.errors import ProtocolError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping, Sequence

    from streambus_client import AsyncImporter, ImportPosition
    from streambus_migrate.checkpoints import Checkpoints
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan, PlannedTopic

_CONCURRENCY = 2
"""Partitions compared concurrently, so that fetching overlaps with hashing."""
_RESUMED_CONCURRENCY = 8
"""The concurrency of a resumed comparison, whose short ranges mostly wait for round trips."""
_PREFETCH_DEPTH = 2
_TAIL_OFFSETS = 16
_COMMIT_ATTEMPTS, _COMMIT_PAUSE_S = 600, 0.1
_STORE_INTERVAL_S = 5.0


@dataclass(slots=True)
class PartitionResult:
    """The result of comparing a partition with its copy.

    Attributes:
        topic: The topic name.
        partition: The partition number.
        start: The first offset that was compared.
        stop: The offset at which the comparison ended.
        source_end: The source's end offset when the comparison began.
        copy_end: The end offset of the copy.
        records: Records that are the same on both sides.
        compacted: The number of superseded records that compaction has removed on one side only.
        source_hash: The hash of the records of the source, from ``start`` to ``stop``.
        copy_hash: The hash of the copy's records in the same range.
        differences: The first records that differ.
        difference_count: The number of records that differ.
        error: Why the comparison failed; empty on success.
    """

    topic: str
    partition: int
    start: int = 0
    stop: int = 0
    source_end: int = 0
    copy_end: int = 0
    records: int = 0
    compacted: int = 0
    source_hash: str = ""
    copy_hash: str = ""
    differences: list[Difference] = field(default_factory=list)
    difference_count: int = 0
    error: str = ""

    @property
    def matches(self) -> bool:
        """Whether the records copied so far match the source."""
        return not self.error and not self.difference_count and self.source_hash == self.copy_hash

    @property
    def is_complete(self) -> bool:
        """Whether the copy matches the source and has caught up."""
        return self.matches and self.copy_end == self.source_end

    @property
    def result(self) -> str:
        """The outcome in a few words."""
        if self.differences:
            first = self.differences[0]
            return f"{self.difference_count} records differ; offset {first.offset} {first.problem}"
        return self.error or "the same"


async def verify_topic(
    clusters: Clusters,
    plan: Plan,
    topic: PlannedTopic,
    *,
    resume: bool = False,
    store: bool = True,
    warn: Callable[[str], None] = lambda _: None,
) -> list[PartitionResult]:
    """Compare every partition of one topic with its copy, as `verify_topics` does."""
    return await verify_topics(clusters, plan, [topic], resume=resume, store=store, warn=warn)


async def verify_topics(
    clusters: Clusters,
    plan: Plan,
    topics: Sequence[PlannedTopic],
    *,
    resume: bool = False,
    store: bool = True,
    warn: Callable[[str], None] = lambda _: None,
    meter: Meter | None = None,
) -> list[PartitionResult]:
    """Compare every partition of some topics with its copy.

    Args:
        clusters: Source and target.
        plan: The plan of the migration.
        topics: The topics to compare.
        resume: Count the records that matched earlier, instead of reading them again. If the rest
            is short, the round trips do not grow with the number of partitions.
        store: Store the progress of the topics that are still being copied.
        warn: Called if progress cannot be stored.
        meter: Limits the reads from Kafka, and reports the progress of a resumed comparison.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    planned = {topic.name: topic for topic in topics}
    states, in_kafka = await asyncio.gather(
        fetch_migration_states(clusters.admin, plan, topics), clusters.source.topics(planned)
    )
    results = []
    diverged: dict[TopicPartition, Divergence] = {}
    for name, topic in planned.items():
        blocker = topic.describe_change(in_kafka.get(name))
        if states[name] is MigrationState.SWITCHED:
            diverged |= {each.tp: each for each in await find_divergences(clusters, topic)}
        else:
            blocker = blocker or states[name].blocker
        results += [PartitionResult(*where, error=blocker) for where in topic.topic_partitions]
    due = {TopicPartition(each.topic, each.partition): each for each in results if not each.error}
    meter = meter or Meter()
    bounds, heads = await _read_ahead(clusters, list(due), meter) if resume and due else ({}, {})
    left = iter(due.items())
    progress: dict[str, Any] = {}

    async def work(channel: _Channel) -> None:
        for tp, result in left:
            topic, state = planned[tp.topic], states[tp.topic]
            try:
                topic_id = await _find_common_range(clusters, topic, result, state, bounds.get(tp))
                if found := diverged.get(tp):
                    result.stop = max(result.start, min(result.stop, found.start))
                    result.error = str(found) if found.stranded else ""
                key = _progress_key(topic_id, tp.partition)
                earlier = clusters.checkpoints.get(key) if resume else None
                head = heads.pop(tp, None)
                is_final = await _compare_rest(clusters, topic, result, channel, earlier, head)
            except (SourceError, ClientError, ProtocolError) as error:
                result.error = str(error)
                continue
            reached = {"stop": result.stop, "records": result.records}
            if state is not MigrationState.COPYING:
                continue
            if not result.matches:
                progress[key] = None
            elif is_final and reached != earlier:
                progress[key] = reached

    # Kafka delays each pipelined fetch under a quota, so every worker has its own connection.
    count = _RESUMED_CONCURRENCY if resume else _CONCURRENCY
    channels = [_Channel(f"verify {number}", meter) for number in range(count)]
    async with _storing(clusters.checkpoints, progress) if store else nullcontext():
        await run_concurrently(*map(work, channels))
    if store:
        try:
            await clusters.checkpoints.put(progress)
        except NotAllowedError as error:
            warn(f"{', '.join(planned)}: this result is not stored for `cutover`: {error}")
    return results


class _Channel(NamedTuple):
    """The name of a worker's connections to Kafka, and the meter of its reads."""

    name: str
    meter: Meter


@asynccontextmanager
async def _storing(checkpoints: Checkpoints, progress: dict[str, Any]) -> AsyncIterator[None]:
    """Store and remove entries during a block, so that an interruption repeats few partitions."""

    async def keep_storing() -> None:
        while True:
            await asyncio.sleep(_STORE_INTERVAL_S)
            finished = dict(progress)
            with suppress(ClientError):  # the write after the block meets a lasting error again
                await checkpoints.put(finished)
                for key in finished:
                    del progress[key]

    task = asyncio.create_task(keep_storing())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def _progress_key(topic_id: bytes, partition: int) -> str:
    return f"verified/{partition_key(topic_id, partition)}"


class _Head(NamedTuple):
    """What a comparison would otherwise request for its own partition."""

    first_read: FirstRead
    was_cut_over: bool


async def _read_ahead(
    clusters: Clusters, partitions: Sequence[TopicPartition], meter: Meter
) -> tuple[dict[TopicPartition, _Bounds], dict[tuple[str, int], _Head]]:
    """Read the offsets and the first unverified batches of all partitions, in shared requests."""
    checkpoints = clusters.checkpoints
    bounds: dict[TopicPartition, _Bounds] = {}

    async def read_bounds() -> None:
        with suppress(SourceError, ClientError):  # then each partition reports its own error
            bounds.update(await _read_bounds(clusters, partitions))

    async def read_progress() -> None:
        with suppress(NotAllowedError):  # then everything is compared
            await checkpoints.refresh()

    await run_concurrently(read_bounds(), read_progress())
    ranges: dict[tuple[str, int], range] = {}
    for tp, each in bounds.items():
        earlier = checkpoints.get(_progress_key(each.copy.topic_id, tp.partition))
        if rest := _unverified(each.common, earlier):
            ranges[tp] = rest
    meter.left_count = sum(map(len, ranges.values()))
    heads = {}
    for (name, number), first_read in (await read_first(clusters, ranges)).items():
        topic_id = bounds[TopicPartition(name, number)].copy.topic_id
        was_cut_over = checkpoints.get_checkpoint(topic_id, number) is not None
        heads[name, number] = _Head(first_read, was_cut_over)
    return bounds, heads


def _unverified(common: range, earlier: Mapping[str, int] | None) -> range:
    """Return the part of a range that an earlier comparison has not covered. Pure."""
    if earlier and common.start < earlier["stop"] <= common.stop:
        return range(earlier["stop"], common.stop)
    return common


async def _compare_rest(
    clusters: Clusters,
    topic: PlannedTopic,
    result: PartitionResult,
    channel: _Channel,
    earlier: Mapping[str, int] | None,
    head: _Head | None,
) -> bool:
    """Continue an earlier comparison; return whether later records cannot change the result."""
    start, compacts = result.start, topic.is_compacted
    result.start = _unverified(range(start, result.stop), earlier).start
    is_resumed = result.start > start
    coverage = await _compare(clusters, result, channel, compacts=compacts, head=head)
    if not (earlier and is_resumed):
        return coverage.is_final
    if compacts and coverage.has_gaps:
        # A tombstone that the copy has missed shows only in the older records of its key.
        result.start = start
        return (await _compare(clusters, result, channel, compacts=compacts)).is_final
    result.records += earlier["records"]
    return coverage.is_final


async def verify_tail(
    clusters: Clusters, topic: PlannedTopic, partition: int, channel: str
) -> PartitionResult:
    """Compare only the last offsets of one copy with its source.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
        ProtocolError: A batch is corrupt.
    """
    result = PartitionResult(topic.name, partition)
    await _find_common_range(clusters, topic, result, MigrationState.COPYING)
    result.start = max(result.start, result.stop - _TAIL_OFFSETS)
    await _compare(clusters, result, _Channel(channel, Meter()), compacts=topic.is_compacted)
    return result


class _Bounds(NamedTuple):
    """The offsets of a copy and of its source."""

    copy: ImportPosition
    source_start: int
    source_end: int

    @property
    def common(self) -> range:
        """The offsets that both logs have."""
        start = max(self.source_start, self.copy.log_start_offset)
        return range(start, max(start, min(self.source_end, self.copy.next_offset)))


async def _read_bounds(
    clusters: Clusters, partitions: Sequence[TopicPartition]
) -> dict[TopicPartition, _Bounds]:
    """Query partitions; the copies first, so that they never appear ahead."""
    copies = await map_concurrently(clusters.importer.position, partitions)
    starts, ends = await asyncio.gather(
        list_offsets(clusters.source, partitions, EARLIEST),
        list_offsets(clusters.source, partitions, LATEST),
    )
    return {tp: _Bounds(copy, starts[tp], ends[tp]) for tp, copy in copies.items()}


async def _find_common_range(
    clusters: Clusters,
    topic: PlannedTopic,
    result: PartitionResult,
    state: MigrationState,
    known: _Bounds | None = None,
) -> bytes:
    """Find the common offset range; return the copy's topic id."""
    where = TopicPartition(result.topic, result.partition)
    bounds = known or (await _read_bounds(clusters, [where]))[where]
    copy, start, end = bounds
    result.source_end, result.copy_end = end, copy.next_offset
    result.start, result.stop = bounds.common.start, bounds.common.stop
    if state is not MigrationState.COPYING:
        checkpoint = await clusters.checkpoints.load(copy.topic_id, result.partition)
        # Records that were copied back may have other offsets or timestamps in Kafka.
        if checkpoint and (checkpoint.offset_delta or topic.is_restamped):
            result.stop = max(result.start, min(result.stop, checkpoint.cut))
        return copy.topic_id
    if copy.next_offset > end:
        result.error = (
            f"the source has lost records: it ends at {end}, the copy at {result.copy_end}"
        )
    elif copy.log_start_offset > start:
        result.error = (
            f"the copy lacks offsets {start} to {copy.log_start_offset - 1}: repeat this once Kafka"
            " has deleted them too, or delete the copy, and run `topics` and `copy` again,"
            " which discards any records that only the copy has"
        )
    return copy.topic_id


class _Coverage(NamedTuple):
    """The limits of one comparison.

    Attributes:
        has_gaps: Whether compaction may have removed a record before it was copied.
        is_final: Whether every record that one side lacks is known to be superseded.
    """

    has_gaps: bool
    is_final: bool


async def _compare(
    clusters: Clusters,
    result: PartitionResult,
    channel: _Channel,
    *,
    compacts: bool,
    head: _Head | None = None,
) -> _Coverage:
    """Compare a range; if a log's start overtakes the comparison, begin again from there."""
    where = TopicPartition(result.topic, result.partition)
    while True:
        try:
            return await _compare_once(clusters, result, channel, head, compacts=compacts)
        except SourceRefusalError, OffsetOutOfRangeError:
            ours = (await clusters.importer.position(where)).log_start_offset
            theirs = (await list_offsets(clusters.source, [where], EARLIEST))[where]
            start = min(max(ours, theirs), result.stop)
            if start <= result.start:
                raise
            result.start = start


async def _compare_once(
    clusters: Clusters,
    result: PartitionResult,
    channel: _Channel,
    head: _Head | None,
    *,
    compacts: bool,
) -> _Coverage:
    where = TopicPartition(result.topic, result.partition)
    offsets = range(result.start, result.stop)
    first_read = head.first_read if head and head.first_read.offsets == offsets else None
    copy_compacts = False
    if compacts and offsets:
        copy_compacts = head.was_cut_over if head else await _was_cut_over(clusters, where)
    comparison = Comparison(
        result.start, result.stop, source_compacts=compacts, copy_compacts=copy_compacts
    )
    present_count = 0

    async def read_source() -> AsyncIterator[list[ComparableBatch]]:
        nonlocal present_count
        position = result.start
        while position < result.stop:
            if first_read and position == result.start:
                found = first_read.source
            else:
                source = clusters.source
                found = await fetch_committed(source, where, position, result.stop, channel.name)
            await channel.meter.add(found.next_offset - position, sum(map(len, found.batches)))
            position, present_count = found.next_offset, present_count + found.present_count
            if found.batches:
                yield [wrap_source_batch(batch) for batch in found.batches]

    source_reader = _Prefetcher(read_source())
    copy_reader = _Prefetcher(_read_copy(clusters.importer, where, result, first_read))
    try:
        while True:
            source_pending, copy_pending = comparison.waiting
            source = None if source_pending else await source_reader.next()
            copy = None if copy_pending else await copy_reader.next()
            if not (source or copy):  # one side has ended: compare the rest of the other side
                comparison.drain()
                source, copy = await source_reader.next(), await copy_reader.next()
                if not (source or copy):
                    break
            comparison.add(source or [], copy or [])
    finally:
        await source_reader.close()
        await copy_reader.close()
    if comparison.has_unexplained:
        source_end = (await list_offsets(clusters.source, [where], LATEST))[where]
        copy_end = (await clusters.importer.position(where)).next_offset
        if result.stop == source_end == copy_end:
            comparison.check_compacted()
    result.records, result.compacted = comparison.record_count, comparison.compacted_count
    result.source_hash, result.copy_hash = comparison.hashes
    result.differences = comparison.differences
    result.difference_count = comparison.difference_count
    has_gaps = present_count + comparison.compacted_count < result.stop - result.start
    return _Coverage(has_gaps, not comparison.has_unexplained)


async def _was_cut_over(clusters: Clusters, where: TopicPartition) -> bool:
    """Whether the partition was cut over. The target never compacts a partition before that."""
    topic_id = (await clusters.importer.position(where)).topic_id
    return await clusters.checkpoints.load(topic_id, where.partition) is not None


async def _read_copy(
    importer: AsyncImporter,
    where: TopicPartition,
    result: PartitionResult,
    first_read: FirstRead | None,
) -> AsyncIterator[list[ComparableBatch]]:
    """Read a copy; wait for its newest batches, which may not be on all replicas yet."""
    position = result.start
    if first_read:
        position = first_read.copy_reached
        if first_read.copy_batches:
            yield [wrap_target_batch(header, batch) for header, batch in first_read.copy_batches]
    for _ in range(_COMMIT_ATTEMPTS):
        async for batches, reached in read_batches(importer, where, position, result.stop):
            position = reached
            if batches:
                yield [wrap_target_batch(header, batch) for header, batch in batches]
        if position >= result.stop:
            return
        await asyncio.sleep(_COMMIT_PAUSE_S)


class _Prefetcher:
    """Prefetches batches while earlier batches are being compared."""

    def __init__(self, pieces: AsyncIterator[list[ComparableBatch]]) -> None:
        self._queue: asyncio.Queue[list[ComparableBatch] | Exception | None] = asyncio.Queue(
            _PREFETCH_DEPTH
        )
        self._task = asyncio.create_task(self._run(pieces))

    async def _run(self, pieces: AsyncIterator[list[ComparableBatch]]) -> None:
        try:
            async for each in pieces:
                await self._queue.put(each)
        except Exception as error:  # noqa: BLE001 - `next` re-raises it
            await self._queue.put(error)
        else:
            await self._queue.put(None)

    async def next(self) -> list[ComparableBatch] | None:
        """Return the next batches, or None once the stream is exhausted."""
        if self._task.done() and self._queue.empty():
            return None
        found = await self._queue.get()
        if isinstance(found, Exception):
            raise found
        return found

    async def close(self) -> None:
        """Stop reading."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
