"""Executes a restore plan: a whole backup into an empty cluster, or topics into any cluster.

An interrupted restore resumes from each target partition's log end offset when it is run again.
Unsynced records can be imported again, so only the last request for a partition waits for fsync.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING

from streambus_broker.backup.groups import OffsetCorrector
from streambus_broker.backup.read_committed import CommittedBatchFilter
from streambus_broker.backup.send_queues import REQUEST_BYTES_MAX, Chunk, SendQueues
from streambus_broker.backup.transactions import OpenTransactions
from streambus_broker.objects.overlap import in_order
from streambus_broker.objects.sealing import DamagedObjectError
from streambus_client import TopicPartition
from streambus_client.errors import BrokerUnreachableError, ClientError, ImportConflictError
from streambus_protocol import (
    COORDINATION_TOPIC,
    check_batch,
    detach_batch,
    iterate_batches,
    read_batch_header,
    stamp_batch,
)
from streambus_protocol.errors import ProtocolError

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Awaitable,
        Callable,
        Iterable,
        Iterator,
    )

    from streambus_broker.backup.plan import PartitionPlan, RestorePlan
    from streambus_broker.backup.repository import Repository
    from streambus_client import AsyncImporter
    from streambus_protocol import BatchHeader, SavedObject

    Batch = tuple[BatchHeader, bytes | memoryview]

_READ_BYTES_MAX = 48 * 1024 * 1024
"""The size of the object that is being imported, and of those that are read ahead."""
_CONCURRENCY_MAX = 16
_SPACE_WAIT_S = 900.0
"""How long a restore of tiered topics waits for disk space: thrice `tier_local_delay_ms`."""


class PartitionRestore:
    """Restores the log of one partition, in order.

    Args:
        importer: The importer for the target cluster.
        where: The partition in the target cluster.
        part: The partition as it was at the restore point.
        whole: Whether a whole cluster is restored, in which case batches are imported verbatim.
        space_wait_s: How long to repeat an import that a full disk refuses.
    """

    def __init__(
        self,
        importer: AsyncImporter,
        where: TopicPartition,
        part: PartitionPlan,
        *,
        whole: bool,
        space_wait_s: float = 0,
    ) -> None:
        self._space_wait_s = space_wait_s
        self._importer = importer
        self._partition = where
        self._end = part.end
        self._is_full_restore = whole
        self._committed = CommittedBatchFilter()
        self._gap_ends = deque(stop for _, stop in part.gaps)
        self._taken_to = 0
        self._position = -1  # the end of the log in the target

    async def begin(self) -> None:
        """Fetch the target's end offset, to resume an interrupted restore."""
        self._position = (await self._importer.position(self._partition)).next_offset

    def take(self, name: str, data: bytes | memoryview) -> Iterator[Chunk]:
        """Return the batches in ``data`` that the target partition does not have yet.

        Raises:
            DamagedObjectError: A batch is corrupt.
        """
        try:
            yield from self._chunks(self._batches_to_import(data))
        except ProtocolError as exc:
            where = f"{self._partition.topic}[{self._partition.partition}]"
            raise DamagedObjectError(name, f"has a damaged batch of {where}: {exc}") from exc

    def remaining_chunks(self) -> Iterator[Chunk]:
        """Return the batches still buffered behind open transactions, then the log's end offset."""
        yield from self._chunks(_detach_batches(self._committed.flush()))
        yield Chunk(b"", self._end.end_offset)

    def _batches_to_import(self, data: bytes | memoryview) -> Iterator[Batch]:
        """Yield the batches to import, in the form that the target stores.

        A gap may hold a transaction's abort marker, and a later commit of the same producer would
        then expose its records. So only records that are known to be committed precede a gap.
        """
        for header, batch in iterate_batches(data):
            if header.next_offset > self._end.end_offset:
                return
            if header.next_offset <= self._taken_to:
                continue  # a tail overlaps the partition's own ranges
            self._taken_to = header.next_offset
            while self._gap_ends and self._gap_ends[0] < header.next_offset:
                self._gap_ends.popleft()
                yield from _detach_batches(self._committed.flush())
            if self._is_full_restore and not self._gap_ends:
                yield header, batch  # the target checks it
            else:
                check_batch(batch)  # a detached batch gets a new checksum
                yield from _detach_batches(self._committed.take(header, batch))

    def _chunks(self, batches: Iterable[Batch]) -> Iterator[Chunk]:
        """Join batches up to the size of a request; skip those already imported."""
        joined: list[bytes | memoryview] = []
        size_bytes = end = 0
        for header, data in batches:
            if header.next_offset <= max(self._position, self._end.start_offset):
                continue
            if joined and size_bytes + len(data) > REQUEST_BYTES_MAX:
                yield Chunk(b"".join(joined), end)
                joined, size_bytes = [], 0
            joined.append(data)
            size_bytes += len(data)
            end = header.next_offset
        if joined:
            yield Chunk(b"".join(joined), end)

    async def append(self, batches: bytes, end: int) -> None:
        """Import the next batches, unless the target log already extends to ``end``."""
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + self._space_wait_s
        while self._position < end:
            try:
                await self._append_once(batches, end)
            except ClientError as error:  # the importer has paused between its own attempts
                # A full disk also shows as missing replicas, or as the last attempt's timeout.
                may_pass = error.retriable or isinstance(error, BrokerUnreachableError)
                if not may_pass or now_s() >= deadline_s:
                    raise

    async def _append_once(self, batches: bytes, end: int) -> None:
        await self._importer.append(
            self._partition,
            batches,
            start=self._position,
            end=end,
            log_start=self._end.start_offset,
            verbatim=self._is_full_restore,
            sync=False,
        )
        self._position = end

    async def sync(self) -> None:
        """Wait until the whole log is durable, including batches from an interrupted restore."""
        if end := self._position:
            start = self._end.start_offset
            await self._importer.append(
                self._partition, start=end, end=end, log_start=start, verbatim=self._is_full_restore
            )

    async def has_lost_batches(self) -> bool:
        """Whether the target has lost batches that it accepted."""
        return (await self._importer.position(self._partition)).next_offset < self._position

    async def add(self, batches: bytes, count: int) -> None:
        """Append ``count`` records after the restored batches, in their last leader epoch."""
        epoch, start = self._end[0], read_batch_header(batches).base_offset
        if start + count <= self._position:
            return  # an interrupted run has added them
        stamped = b"".join(
            stamp_batch(bytes(batch), header.base_offset, epoch)
            for header, batch in iterate_batches(batches)
        )
        await self._importer.append(
            self._partition, stamped, start=start, end=start + count, verbatim=True
        )


def _detach_batches(batches: Iterable[Batch]) -> Iterator[Batch]:
    return ((header, detach_batch(batch)) for header, batch in batches)


async def restore_records(
    repository: Repository,
    plan: RestorePlan,
    importer: AsyncImporter,
    names: dict[str, str],
    *,
    whole: bool,
    on_progress: Callable[[int], None],
    frees_space: bool = False,
) -> None:
    """Import the records of a plan.

    Args:
        repository: The backup repository.
        plan: The plan of the restore.
        importer: The importer for the target cluster, where the topics are in import mode.
        names: The name of each topic in the target cluster.
        whole: Whether a whole cluster is restored, with its groups.
        on_progress: Called with the bytes of each object that was read.
        frees_space: Whether tiered storage empties a full disk, so that waiting helps.

    Raises:
        DamagedObjectError: A saved object is corrupt; nothing after it was imported.
        ClientError: The target rejects the records.
        OSError: The backup cannot be read.
    """
    while True:
        partitions = {
            partition_id: PartitionRestore(
                importer,
                TopicPartition(names[part.topic], part.number),
                part,
                whole=whole,
                space_wait_s=_SPACE_WAIT_S if frees_space else 0,
            )
            for partition_id, part in plan.parts.items()
        }
        try:
            await _import(repository, plan, partitions, whole=whole, on_progress=on_progress)
        except ImportConflictError:
            if not any([await each.has_lost_batches() for each in partitions.values()]):
                raise  # otherwise a target broker lost power: resume from its end offsets
        else:
            return


async def _import(
    repository: Repository,
    plan: RestorePlan,
    partitions: dict[int, PartitionRestore],
    *,
    whole: bool,
    on_progress: Callable[[int], None],
) -> None:
    """Import the records missing from the target's logs, and sync the logs."""
    groups = OffsetCorrector(plan.parts, plan.time_ms)
    transactions = OpenTransactions(plan.parts, plan.time_ms)
    await _for_each(partitions.values(), PartitionRestore.begin)
    async with _task_group() as tasks, aclosing(_read_objects(repository, plan.objects)) as bodies:
        queues = SendQueues(tasks)
        async for saved, body in bodies:
            for piece in saved.pieces:
                partition = partitions[piece.partition_id]
                data = memoryview(body)[piece.position : piece.position + piece.length]
                for chunk in partition.take(saved.name, data):
                    await queues.put(partition.append, chunk)
                if whole:
                    is_coordination = plan.parts[piece.partition_id].topic == COORDINATION_TOPIC
                    (groups if is_coordination else transactions).replay(piece.partition_id, data)
            on_progress(sum(piece.length for piece in saved.pieces))
        for partition in partitions.values():
            for chunk in partition.remaining_chunks():
                await queues.put(partition.append, chunk)
    await _for_each(partitions.values(), PartitionRestore.sync)
    for partition_id, batches, count in [
        *groups.corrections(),
        *transactions.markers(groups.shards.values()),
    ]:
        await partitions[partition_id].add(batches, count)


async def _for_each(
    partitions: Iterable[PartitionRestore], action: Callable[[PartitionRestore], Awaitable[None]]
) -> None:
    """Run ``action`` for each partition, with limited concurrency."""
    waiting = iter(partitions)

    async def work() -> None:
        for each in waiting:
            await action(each)

    async with _task_group() as tasks:
        for _ in range(_CONCURRENCY_MAX):
            tasks.create_task(work())


def _read_objects(
    repository: Repository, objects: Iterable[SavedObject]
) -> AsyncGenerator[tuple[SavedObject, bytes | memoryview]]:
    """Read objects in order, with read-ahead."""

    async def read(saved: SavedObject) -> tuple[SavedObject, bytes | memoryview]:
        return saved, await repository.read(saved.name, saved.digest)

    return in_order(read, objects, lambda each: each.size_bytes, bytes_max=_READ_BYTES_MAX)


@asynccontextmanager
async def _task_group() -> AsyncIterator[asyncio.TaskGroup]:
    """Provide a task group that raises its first error instead of an exception group."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except ExceptionGroup as group:
        first = group.exceptions[0]
        raise first from first.__cause__
