"""Find stranded records: those that a producer wrote to Kafka after the cutover.

A partition's checkpoint says where Kafka's log must end. Without one, the import was ended by hand
or the checkpoints were deleted, and the two logs are compared from the last imported batch on.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, NamedTuple

from streambus_client import Timestamp, TopicPartition
from streambus_migrate.checkpoints import stranded_key
from streambus_migrate.comparison import Record, records_of
from streambus_migrate.errors import SourceRefusalError
from streambus_migrate.source.fetcher import fetch_committed
from streambus_migrate.source.inventory import EARLIEST, LATEST, high_watermarks, list_offsets
from streambus_migrate.switching.concurrency import map_concurrently
from streambus_migrate.target import read_batches
from streambus_protocol import decode_columns, iterate_batches, kafka

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable

    from streambus_client import ImportPosition
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.plan import PlannedTopic

_TOPICS_AT_ONCE = 10


class Divergence(NamedTuple):
    """A partition whose log in Kafka continues differently from the target's.

    Attributes:
        tp: The partition.
        key: The key under which ``start`` and the progress of `copy --stranded` are stored.
        cut: The offset at which the import ended.
        start: The offset in Kafka at which the logs diverge.
        stranded: The offsets in Kafka that were not brought over yet.
        producer_id: The reverse copy's producer, whose batches the target has; -1 for none.
    """

    tp: TopicPartition
    key: str
    cut: int
    start: int
    stranded: range
    producer_id: int

    def __str__(self) -> str:
        return (
            f"Kafka is ahead: offsets {self.stranded.start} to {self.stranded.stop - 1} of"
            f" {self.tp} arrived there after the cutover; move their producer, then run"
            " `streambus migrate copy PLAN --stranded`"
        )


async def find_divergences(clusters: Clusters, topic: PlannedTopic) -> list[Divergence]:
    """Examine a topic that is cut over; the result is empty if Kafka no longer has it.

    Raises:
        SourceError, ClientError: One of the clusters does not respond.
    """
    theirs = (await clusters.source.topics([topic.name])).get(topic.name)
    if theirs is None or theirs.topic_id.hex() != topic.id:
        return []
    ours = await clusters.admin.describe_topic(topic.name)
    count = min(len(theirs.partitions), len(ours.partitions))
    partitions = [TopicPartition(topic.name, number) for number in range(count)]
    # Kafka is queried first, so a running reverse copy has recorded every batch up to these ends.
    starts = await list_offsets(clusters.source, partitions, EARLIEST)
    ends = await list_offsets(clusters.source, partitions, LATEST)
    found = [await _examine(clusters, tp, range(starts[tp], ends[tp])) for tp in partitions]
    return [each for each in found if each]


async def describe_stranded(clusters: Clusters, topics: Iterable[PlannedTopic]) -> list[str]:
    """Describe the stranded records of topics that are cut over; raises as `find_divergences`."""
    planned = {topic.name: topic for topic in topics}

    async def describe(name: str) -> list[str]:
        found = await find_divergences(clusters, planned[name])
        stranded = [str(each) for each in found if each.stranded]
        return stranded + await describe_blocked(clusters, planned[name])

    described = await map_concurrently(describe, planned, _TOPICS_AT_ONCE)
    return [line for lines in described.values() for line in lines]


async def describe_blocked(clusters: Clusters, topic: PlannedTopic) -> list[str]:
    """Describe the stranded records that `find_divergences` cannot reach; raises as it does."""
    source, lines = clusters.source, []
    if (theirs := (await source.topics([topic.name])).get(topic.name)) is None:
        return []
    count = len((await clusters.admin.describe_topic(topic.name)).partitions)
    partitions = [TopicPartition(topic.name, number) for number in range(len(theirs.partitions))]
    ends = await high_watermarks(source, partitions)  # first, so a new record is no transaction
    stable = await list_offsets(source, partitions, LATEST)
    for tp in (each for each in partitions if ends[each]):
        if theirs.topic_id.hex() != topic.id:
            why = "was created again there; copy its records yourself, and delete it"
        elif tp.partition >= count:
            why = (
                "exists only there; add it on the target, then run"
                " `streambus migrate copy PLAN --stranded`"
            )
        elif stable[tp] < ends[tp]:
            why = f"has an open transaction at offset {stable[tp]}; retry when it has ended"
        else:
            continue
        lines.append(f"Kafka is ahead: {tp} {why}")
    return lines


async def describe_last_missing(clusters: Clusters, topic: PlannedTopic) -> list[str]:
    """Look up Kafka's newest record in the target's time index, which needs no ``read`` grant.

    An empty result proves nothing. Raises as `find_divergences`.
    """
    source, admin, partitions = clusters.source, clusters.admin, topic.topic_partitions
    ours = await admin.describe_topic(topic.name)
    for config in (ours.config, topic.settings):
        is_restamped = config.get("message_timestamp_type") == "append_time"
        if is_restamped or "compact" in str(config.get("cleanup_policy")):
            return []
    starts = await list_offsets(source, partitions[: len(ours.partitions)], EARLIEST)
    time_ms, tp = -1, partitions[0]
    with suppress(SourceRefusalError):
        for where, end in (await list_offsets(source, starts, LATEST)).items():
            tail = range(max(starts[where], end - 2), end)  # the last may be a commit marker
            async for records, _ in read_source(clusters, each := partitions[where[1]], tail):
                time_ms, tp = max([(time_ms, tp), *((one.timestamp_ms, each) for one in records)])
    if time_ms < 0:
        return []
    # Lookups of a time and of the next differ only if the first finds a record with exactly it.
    times_ms = (time_ms, time_ms + 1)
    offset, following = [(await list_offsets(source, [tp], at))[tp] for at in times_ms]
    first, second = [
        (await admin.offsets(topic.name, time=Timestamp(at)))[tp[1]] for at in times_ms
    ]
    found = first.at_time or 0
    is_retained = first.earliest <= offset and starts[tp] <= found
    if is_retained and offset != following and found in (second.at_time, first.latest):
        return [f"Kafka is ahead: offset {offset} of {tp} was not found on the target"]
    return []


async def _examine(clusters: Clusters, tp: TopicPartition, in_kafka: range) -> Divergence | None:
    log = await clusters.importer.position(tp)
    checkpoint = await clusters.checkpoints.load(log.topic_id, tp.partition)
    if checkpoint and in_kafka.stop <= checkpoint.source_end:
        return None
    key = stranded_key(log.topic_id, tp.partition)
    imported_end = await _find_imported_end(
        clusters, tp, log, checkpoint.position if checkpoint else 0
    )
    if checkpoint and imported_end is None:
        cut, start, pending = checkpoint.cut, checkpoint.source_end, checkpoint.sent_count
    else:
        cut, pending = imported_end or log.log_start_offset, 0
        start = await _skip_common(
            clusters, tp, log, range(max(cut, in_kafka.start), in_kafka.stop)
        )
    stored = clusters.checkpoints.get(key)
    start, done = (stored["start"], stored["copied_to"]) if stored else (start, start)
    producer_id = checkpoint.producer_id if checkpoint else -1
    found = Divergence(tp, key, cut, start, range(done, in_kafka.stop), producer_id)
    if in_kafka.start > done + pending:  # Kafka has already deleted some
        return found
    readable = range(max(done, in_kafka.start), in_kafka.stop)
    async with aclosing(read_source(clusters, tp, readable, producer_id)) as pieces:
        async for records, _ in pieces:
            if records:
                return found
    if not stored:  # what follows the pending batch is aborted, but still takes offsets
        sent = range(readable.start, min(start + pending, readable.stop))
        start += sum([len(records) async for records, _ in read_source(clusters, tp, sent)])
    is_common = not stored and start >= in_kafka.stop
    return None if is_common else found._replace(start=start, stranded=range(0))


async def _find_imported_end(
    clusters: Clusters, tp: TopicPartition, log: ImportPosition, start: int
) -> int | None:
    """Bisect for the end of the imported batches from ``start`` on; None if there are none."""
    low, high, end = max(start, log.log_start_offset), log.next_offset, None
    while low < high:
        middle = (low + high) // 2 if end else low
        found = await clusters.importer.read(tp, middle, bytes_max=1)
        header = next((header for header, _ in iterate_batches(found.batches)), None)
        if header and header.source_epoch >= 0:
            low = end = max(header.next_offset, middle + 1)
        else:
            high = middle
    return end


async def _skip_common(
    clusters: Clusters, tp: TopicPartition, log: ImportPosition, offsets: range
) -> int:
    """Return Kafka's offset after the records with which both logs continue."""
    end = offsets.start
    async with (
        aclosing(read_source(clusters, tp, offsets)) as theirs,
        aclosing(read_target(clusters, tp, range(offsets.start, log.next_offset))) as ours,
    ):
        async for records, _ in theirs:
            for record in records:
                other = await anext(ours, None)
                if other is None or other[1:] != record[1:]:
                    return end
                end = record.offset + 1
    return end


async def read_source(
    clusters: Clusters, tp: TopicPartition, offsets: range, ignored_producer: int = -1
) -> AsyncGenerator[tuple[list[Record], int]]:
    """Read Kafka's committed records; yield (records, next offset) per fetch."""
    position = offsets.start
    while position < offsets.stop:
        found = await fetch_committed(clusters.source, tp, position, offsets.stop)
        position = found.next_offset
        records = [
            record
            for batch in found.batches
            if not 0 <= ignored_producer == kafka.read_record_batch_header(batch).producer_id
            for record in records_of(kafka.decode_record_batch(batch))
        ]
        yield records, position


async def read_target(
    clusters: Clusters, tp: TopicPartition, offsets: range
) -> AsyncGenerator[Record]:
    """Read the target's committed records."""
    async for batches, _ in read_batches(clusters.importer, tp, offsets.start, offsets.stop):
        for _, batch in batches:
            for record in records_of(decode_columns(batch, verify=False)):
                if record.offset >= offsets.start:
                    yield record
