"""Read a partition and its copy side by side, and compare them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from streambus_client import TopicPartition
from streambus_client.errors import ClientError
from streambus_migrate.comparison import (
    Comparison,
    Difference,
    Piece,
    piece_of_copy,
    piece_of_kafka,
)
from streambus_migrate.errors import SourceError
from streambus_migrate.source.fetcher import fetch_committed
from streambus_migrate.source.inventory import EARLIEST, LATEST, offsets_at
from streambus_migrate.target import State, read_batches, state_of
from streambus_protocol.errors import ProtocolError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from streambus_client import AsyncImporter
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import Plan, PlannedTopic
    from streambus_migrate.source.cluster import KafkaCluster

_AT_ONCE = 2
"""Partitions compared concurrently, so that fetching overlaps with hashing."""
_AHEAD = 2
_TAIL_OFFSETS = 16
_COMMIT_ATTEMPTS, _COMMIT_PAUSE_S = 600, 0.1


@dataclass(slots=True)
class PartitionProof:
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
    def holds(self) -> bool:
        """Whether the records copied so far match the source."""
        return not self.error and not self.difference_count and self.source_hash == self.copy_hash

    @property
    def is_whole(self) -> bool:
        """Whether the copy matches the source and has caught up."""
        return self.holds and self.copy_end == self.source_end

    @property
    def result(self) -> str:
        """The outcome in a few words."""
        if self.differences:
            first = self.differences[0]
            return f"{self.difference_count} records differ; offset {first.offset} {first.problem}"
        return self.error or "the same"


async def verify_topic(clusters: Clusters, plan: Plan, topic: PlannedTopic) -> list[PartitionProof]:
    """Compare every partition of a topic with its copy.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    source = clusters.source
    state = await state_of(clusters.admin, plan, topic)
    blocker = topic.change((await source.topics([topic.name])).get(topic.name))
    if state is not State.SWITCHED:
        blocker = blocker or state.obstacle
    proofs = [PartitionProof(*where, error=blocker) for where in topic.places]
    left = (proof for proof in proofs if not proof.error)

    async def work(lane: str) -> None:
        for proof in left:
            try:
                await _measure(clusters, proof, state)
                await _compare(clusters, proof, lane, compacts=topic.compacts)
            except (SourceError, ClientError, ProtocolError) as error:
                proof.error = str(error)

    await asyncio.gather(*(work(f"verify {number}") for number in range(_AT_ONCE)))
    return proofs


async def verify_tail(
    clusters: Clusters, topic: PlannedTopic, partition: int, lane: str
) -> PartitionProof:
    """Compare only the last offsets of one copy with its source.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
        ProtocolError: A batch is corrupt.
    """
    proof = PartitionProof(topic.name, partition)
    await _measure(clusters, proof, State.COPYING)
    proof.start = max(proof.start, proof.stop - _TAIL_OFFSETS)
    await _compare(clusters, proof, lane, compacts=topic.compacts)
    return proof


async def _measure(clusters: Clusters, proof: PartitionProof, state: State) -> None:
    """Find the common offset range. The copy is queried first, so it never appears ahead."""
    where = TopicPartition(proof.topic, proof.partition)
    copy = await clusters.importer.position(where)
    start = (await offsets_at(clusters.source, [where], EARLIEST))[where]
    end = (await offsets_at(clusters.source, [where], LATEST))[where]
    proof.source_end, proof.copy_end = end, copy.next_offset
    proof.start = max(start, copy.log_start_offset)
    proof.stop = max(proof.start, min(end, copy.next_offset))
    if state is not State.COPYING:
        return
    if copy.next_offset > end:
        proof.error = f"the source has lost records: it ends at {end}, the copy at {proof.copy_end}"
    elif copy.log_start_offset > start:
        proof.error = f"the copy lacks offsets {start} to {copy.log_start_offset - 1}"


async def _compare(clusters: Clusters, proof: PartitionProof, lane: str, *, compacts: bool) -> None:
    where = TopicPartition(proof.topic, proof.partition)
    copy_compacts = compacts and await _was_cut_over(clusters, where)
    comparison = Comparison(
        proof.start, proof.stop, source_compacts=compacts, copy_compacts=copy_compacts
    )
    ours = _Ahead(_read_source(clusters.source, where, proof, lane))
    theirs = _Ahead(_read_copy(clusters.importer, where, proof))
    try:
        while True:
            mine, yours = comparison.waiting
            source = None if mine else await ours.next()
            copy = None if yours else await theirs.next()
            if not (source or copy):  # one side has ended: compare the rest of the other side
                comparison.drain()
                source, copy = await ours.next(), await theirs.next()
                if not (source or copy):
                    break
            comparison.add(source or [], copy or [])
    finally:
        await ours.close()
        await theirs.close()
    if comparison.compacted_count:
        source_end = (await offsets_at(clusters.source, [where], LATEST))[where]
        copy_end = (await clusters.importer.position(where)).next_offset
        if proof.stop == source_end == copy_end:
            comparison.check_compacted()
    proof.records, proof.compacted = comparison.record_count, comparison.compacted_count
    proof.source_hash, proof.copy_hash = comparison.hashes
    proof.differences = comparison.differences
    proof.difference_count = comparison.difference_count


async def _was_cut_over(clusters: Clusters, where: TopicPartition) -> bool:
    """Whether the partition was cut over. The target never compacts a partition before that."""
    topic_id = (await clusters.importer.position(where)).topic_id
    return await clusters.checkpoints.load(topic_id, where.partition) is not None


async def _read_source(
    source: KafkaCluster, where: TopicPartition, proof: PartitionProof, lane: str
) -> AsyncIterator[list[Piece]]:
    position = proof.start
    while position < proof.stop:
        found = await fetch_committed(source, where, position, proof.stop, lane)
        position = found.next_offset
        if found.batches:
            yield [piece_of_kafka(batch) for batch in found.batches]


async def _read_copy(
    importer: AsyncImporter, where: TopicPartition, proof: PartitionProof
) -> AsyncIterator[list[Piece]]:
    """Read a copy; wait for its newest batches, which may not be on all replicas yet."""
    position = proof.start
    for _ in range(_COMMIT_ATTEMPTS):
        async for batches, reached in read_batches(importer, where, position, proof.stop):
            position = reached
            if batches:
                yield [piece_of_copy(header, batch) for header, batch in batches]
        if position >= proof.stop:
            return
        await asyncio.sleep(_COMMIT_PAUSE_S)


class _Ahead:
    """Prefetches batches while earlier batches are being compared."""

    def __init__(self, pieces: AsyncIterator[list[Piece]]) -> None:
        self._read: asyncio.Queue[list[Piece] | Exception | None] = asyncio.Queue(_AHEAD)
        self._task = asyncio.create_task(self._run(pieces))

    async def _run(self, pieces: AsyncIterator[list[Piece]]) -> None:
        try:
            async for each in pieces:
                await self._read.put(each)
        except Exception as error:  # noqa: BLE001 - `next` re-raises it
            await self._read.put(error)
        else:
            await self._read.put(None)

    async def next(self) -> list[Piece] | None:
        """Return the next batches, or None once the stream is exhausted."""
        if self._task.done() and self._read.empty():
            return None
        found = await self._read.get()
        if isinstance(found, Exception):
            raise found
        return found

    async def close(self) -> None:
        """Stop reading."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
