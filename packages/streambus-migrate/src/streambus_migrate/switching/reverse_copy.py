"""Copy a partition's records written since the cutover back to Kafka, exactly once.

Each batch is recorded as pending in the checkpoint, and then sent. Its sequence number derives from
its Kafka offset, so Kafka drops duplicates even after this process is killed.

The process that claimed a topic last is its only writer. A writer checks its claim after recording
a batch and before sending it. Its successor therefore knows every batch that may still arrive.

Compaction may remove a tombstone before it is copied. To rule that out without reading both logs,
an offset is stored before which no tombstone was missed: `ReverseCopy.tombstones_needed_from`.
"""

from __future__ import annotations

from bisect import bisect_left
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Self

import msgpack
from xxhash import xxh3_128_hexdigest

from streambus_migrate.checkpoints import (
    Checkpoint,
    Checkpoints,
    Update,
    partition_key,
    stranded_key,
)
from streambus_migrate.comparison import Record, records_of
from streambus_migrate.copying.readers import source_readers, target_readers
from streambus_migrate.errors import SourceRefusalError, StoppedError
from streambus_migrate.source.fetcher import fetch_committed
from streambus_migrate.source.inventory import EARLIEST, high_watermarks, list_offsets
from streambus_migrate.source.producer import produce, share_producer_id
from streambus_migrate.switching.rounds import Rounds
from streambus_migrate.target import read_batches, read_compacted
from streambus_migrate.topics import read_source_settings
from streambus_protocol import (
    ProducerStamp,
    decode_columns,
    find_group_behind,
    iterate_batches,
    kafka,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence

    from streambus_client import ImportPosition, TopicPartition
    from streambus_migrate.clusters import Clusters

_READ_BYTES = 512 * 1024
_BATCH_RECORDS_MAX = 10_000
_SEQUENCE_MODULUS = 2**31
_TOO_LARGE = "is too large: raise max.message.bytes in Kafka"
_RECORD_ERRORS: dict[int, str] = {
    kafka.KafkaErrorCode.MESSAGE_TOO_LARGE: _TOO_LARGE,
    kafka.KafkaErrorCode.RECORD_LIST_TOO_LARGE: _TOO_LARGE,
    kafka.KafkaErrorCode.INVALID_TIMESTAMP: (
        "has a timestamp that Kafka refuses: raise message.timestamp.after.max.ms or"
        " message.timestamp.before.max.ms there"
    ),
    kafka.KafkaErrorCode.INVALID_RECORD: "is invalid in Kafka, whose compacted topics need keys",
}
"""Errors that a single record can cause, each with its explanation."""


class WriterFencedError(StoppedError):
    """Another process has taken over a topic's reverse copy."""


class ReverseCopy:
    """Copies one partition's new records from StreamBus back to Kafka; create it with `open`.

    Attributes:
        tp: The topic and partition number, which are equal on both clusters.
        checkpoint: The progress of the reverse copy.
        log: The target's start and end offsets at the last request.
    """

    def __init__(
        self, clusters: Clusters, tp: TopicPartition, log: ImportPosition, checkpoint: Checkpoint
    ) -> None:
        self._clusters = clusters
        self._saved = checkpoint
        self._opened_at = checkpoint.position
        self._epoch = -1
        self._rounds = Rounds()
        self.tp = tp
        self.log = log
        self.checkpoint = checkpoint

    @classmethod
    async def open(cls, clusters: Clusters, tp: TopicPartition, source_end: int) -> Self:
        """Load the checkpoint, and check Kafka's log against it. Nothing is written.

        Args:
            clusters: Source and target.
            tp: The partition.
            source_end: The partition's high watermark in Kafka.

        Raises:
            StoppedError: Kafka has lost records, or holds records of another producer.
            SourceError, ClientError: One of the clusters does not respond.
        """
        log = await clusters.importer.position(tp)
        found = await clusters.checkpoints.load(log.topic_id, tp.partition)
        if found is None:
            await _check_cutover_offset(clusters, tp, log, source_end)
            found = Checkpoint(source_end, source_end, source_end)
        copy = cls(clusters, tp, log, found)
        if found.sent_count and source_end > found.source_end and await copy._is_pending_appended():
            copy.checkpoint = found.after_append()
        expected = copy.checkpoint.source_end
        # Another process may have copied further since ``source_end`` was read.
        if source_end < expected and (await high_watermarks(clusters.source, [tp]))[tp] < expected:
            problem = f"the source has lost records: it ends at {source_end}, not at {expected}"
            raise await copy._make_stopped_error(problem)
        if source_end > expected and await copy.count_remaining():
            raise await copy._make_stopped_error(_describe_foreign_writes(expected, source_end))
        return copy

    @property
    def expired(self) -> range:
        """The offsets that the target has deleted before they were copied back."""
        return range(self.checkpoint.position, self.log.log_start_offset)

    @property
    def tombstones_key(self) -> str:
        """The key under which `tombstones_needed_from` is stored."""
        return f"tombstones/{partition_key(self.log.topic_id, self.tp.partition)}"

    @property
    def tombstones_needed_from(self) -> int:
        """Kafka is known to need none of the target's tombstones before this offset."""
        stored: int = self._clusters.checkpoints.get(self.tombstones_key) or 0
        return max(self.checkpoint.cut, stored)

    async def check_complete(self, warn: Callable[[str], None]) -> None:
        """Check that no group needs the `expired` records, and warn if there are such records.

        Raises:
            StoppedError: A group in either cluster needs them, or Kafka hides a group's offsets.
            SourceError, ClientError: One of the clusters does not respond.
        """
        if not (lost := self.expired):
            return
        source, tp = self._clusters.source, self.tp
        gap = (
            f"partition {tp.partition}: the target has deleted offsets {lost[0]} to {lost[-1]},"
            " which Kafka lacks"
        )
        remedy = "`rollback --accept-loss` brings back the rest"
        try:
            theirs = await source_readers(source)
        except SourceRefusalError as error:
            if error.code != kafka.KafkaErrorCode.GROUP_AUTHORIZATION_FAILED:
                raise
            raise StoppedError(tp.topic, f"{gap}, and {error}; {remedy}") from error
        ours = await target_readers(self._clusters.admin)
        # Kafka's offsets need no translation: all of them are before the deleted records.
        skipped = range((await list_offsets(source, [tp], EARLIEST))[tp], lost.stop)
        group = find_group_behind(skipped, ours.offsets[tp], theirs.offsets[tp], theirs.active)
        if group is not None:
            raise StoppedError(tp.topic, f"{gap} and group {group} has not read; {remedy}")
        warn(f"{tp.topic}: {gap}; no group needs them")

    async def check_deletions(self) -> None:
        """Check that a compacted partition still has a record of each key that Kafka has.

        Otherwise compaction has removed the key's tombstone, and Kafka would keep its old value.
        Cost: if the new records have gaps, reads both logs, and holds Kafka's keys in memory. The
        result is stored as `tombstones_needed_from`.

        Raises:
            StoppedError: Keys that were deleted on the target would reappear after the rollback,
                or as `read_compacted`.
            SourceError, ClientError: One of the clusters does not respond.
        """
        unsent = self.log.next_offset - self.checkpoint.position
        if not self.checkpoint.offset_delta and await self.count_remaining() == unsent:
            return  # Kafka gets a record for every offset since the cutover
        source, tp, stop = self._clusters.source, self.tp, self.checkpoint.source_end
        # Kafka's offsets never exceed the target's, so a key missing from here on was not removed
        # by retention.
        start = max(self.log.log_start_offset, (await list_offsets(source, [tp], EARLIEST))[tp])
        live_keys: dict[bytes | None, int] = {}
        while start < stop:
            found = await fetch_committed(source, tp, start, stop)
            start = found.next_offset
            for batch in found.batches:
                for record in records_of(kafka.decode_record_batch(batch)):
                    live_keys.pop(record.key, None)
                    if record.key is not None and record.value is not None:
                        live_keys[record.key] = record.offset
        end = self.log.next_offset
        first_unsent = end  # at most: the read may miss a tombstone after the listed end
        read_to = 0
        reading = read_compacted(self._clusters.importer, tp, self.log.log_start_offset, end)
        async with aclosing(reading):
            async for records, read_to in reading:
                for record in records:
                    live_keys.pop(record.key, None)
                    if record.value is None and self.checkpoint.position <= record.offset:
                        first_unsent = min(first_unsent, record.offset)
                if read_to >= end and not live_keys:
                    break
        for key, offset in live_keys.items():
            raise StoppedError(
                tp.topic,
                f"partition {tp.partition}: Kafka still has {len(live_keys):,} keys that were"
                f" deleted on the target, first {key!r:.80} at offset {offset}; their tombstones"
                " are gone, so `rollback --accept-loss` leaves their old values in Kafka",
            )
        await self._clusters.checkpoints.put({self.tombstones_key: min(first_unsent, read_to)})

    async def count_remaining(self) -> int:
        """Count the committed records that only the target has. Cost: reads all of them."""
        return sum([len(found) async for found, _, _ in self._read(self.checkpoint.position)])

    async def rehearse(self, limits: Mapping[str, str]) -> tuple[int, str]:
        """Count as `count_remaining`, and describe the first record that Kafka would refuse.

        Args:
            limits: The topic's settings in Kafka, under StreamBus's names.
        """
        count = 0
        refusal = ""
        async for records, codec, _ in self._read(self.checkpoint.position):
            count += len(records)
            for record in () if refusal else records:
                if code := _predict_error(record, codec, limits):
                    problem = f"offset {record.offset} {_RECORD_ERRORS[code]}"
                    refusal = f"partition {self.tp.partition}: {problem}"
                    break
        return count, refusal

    async def copy_back(
        self,
        epoch: int,
        warn: Callable[[str], None] = lambda _: None,
        *,
        accept_loss: bool = False,
        rounds: Rounds | None = None,
    ) -> int:
        """Append the committed records that only the target has; return their number.

        Args:
            epoch: The result of `Checkpoints.claim`, which must precede `open`.
            warn: Called if offsets that the target has deleted are skipped.
            accept_loss: Skip such offsets even if a group needs them.
            rounds: Combines the writes to both clusters with those of other partitions.

        Raises:
            WriterFencedError: Another process has claimed the topic.
            StoppedError: Another producer writes to Kafka, the target has deleted a record that
                a group needs, or Kafka rejects a record.
            SourceError, ClientError: One of the clusters does not respond; call `open` to resume.
        """
        self._epoch = epoch
        self._rounds = rounds or Rounds()
        self._check_writer()
        self.log = await self._clusters.importer.position(self.tp)
        if not accept_loss:
            await self.check_complete(warn)
        if self.expired:
            self.checkpoint = replace(self.checkpoint, position=self.expired.stop)
        before, records = self.checkpoint.source_end, list[Record]()
        async for found, codec, next_offset in self._read(self.checkpoint.position):
            records += found
            if len(records) < self.checkpoint.sent_count and next_offset < self.log.next_offset:
                continue  # this read has ended sooner than the one that filled the pending batch
            while records:  # a pending batch may be in flight: resend it with the same size
                count = self.checkpoint.sent_count or _BATCH_RECORDS_MAX
                await self._send(records[:count], codec)
                del records[:count]
            self.checkpoint = replace(self.checkpoint, position=next_offset)
        await self._save_checkpoint()
        return self.checkpoint.source_end - before

    async def translate_offsets(self, offsets: Collection[int]) -> dict[int, int]:
        """Translate target offsets to Kafka offsets, up to the records copied back so far.

        If the target has compacted the log or deleted the offset, a result may be too small. It is
        never too large: a group may read a record again, but skips none.

        Cost: if the offsets differ, reads the records after the lowest one. In a compacted log, it
        may also read the records that this object has copied, or those not compacted yet.
        """
        cut, position = self.checkpoint.cut, self.checkpoint.position
        shift, end = self.checkpoint.offset_delta, self.checkpoint.source_end
        found = {offset: min(end, max(min(offset, cut), offset - shift)) for offset in offsets}
        if not (inner := [offset for offset in offsets if shift and cut < offset < position]):
            return found
        compacted_to = (await self._clusters.admin.compaction_offsets([self.tp]))[self.tp]
        is_compacted = compacted_to > cut or await self._is_compacted()
        start, unknown = self.log.log_start_offset, []
        before, reached = await self._count_before([*inner, position], min(inner), position)
        for offset in inner:  # count back from the end; an offset that was not read may be a record
            unread = before[position] - before[offset]
            gaps = max(0, reached - max(offset, start)) - unread
            if gaps and is_compacted and (unread or reached < self.log.next_offset):
                unknown.append(offset)  # a gap may be a record that Kafka still has
            else:
                found[offset] = max(found[offset], offset - shift + gaps)
        if unknown and (compacted_to <= cut or self._opened_at == cut):
            before, _ = await self._count_before(unknown, cut, max(unknown))
            found |= {offset: max(found[offset], cut + before[offset]) for offset in unknown}
        return found

    async def _count_before(
        self, offsets: Collection[int], start: int, stop: int
    ) -> tuple[dict[int, int], int]:
        """Count a range's records before each offset; also return how far the range was read."""
        counts, reached = dict.fromkeys(offsets, 0), start
        async for records, _, reached in self._read(start):
            for offset in counts:
                counts[offset] += bisect_left(records, offset, key=lambda each: each.offset)
            if reached >= stop:
                break
        return counts, min(reached, stop)

    async def _is_compacted(self) -> bool:
        """Whether the target compacts the topic, or did so with the settings from Kafka."""
        ours = (await self._clusters.admin.describe_topic(self.tp.topic)).config
        theirs = await read_source_settings(self._clusters.source, self.tp.topic) or {}
        return any("compact" in each.get("cleanup_policy", "") for each in (ours, theirs))

    async def _read(self, start: int) -> AsyncIterator[tuple[list[Record], int, int]]:
        """Read the target's committed records; yield (records, compression codec, next offset)."""
        start, stop = max(start, self.log.log_start_offset), self.log.next_offset
        importer = self._clusters.importer
        async for batches, next_offset in read_batches(importer, self.tp, start, stop, _READ_BYTES):
            records = [
                record
                for _, batch in batches
                for record in records_of(decode_columns(batch, verify=False))
                if record.offset >= start
            ]
            yield records, max((header.codec for header, _ in batches), default=0), next_offset

    async def _send(self, records: list[Record], codec: int) -> None:
        """Checkpoint and append a batch; split it in two if Kafka rejects its size or a record."""
        source, before = self._clusters.source, self.checkpoint
        producer_id = before.producer_id
        if producer_id < 0:
            producer_id = await self._rounds.submit(share_producer_id, source, self.tp)
        self.checkpoint = replace(
            before,
            producer_id=producer_id,
            sent_count=len(records),
            sent_position=records[-1].offset + 1,
            sent_hash=_hash(records),
        )
        await self._save_checkpoint()
        if self._clusters.checkpoints.get(stranded_key(self.log.topic_id, self.tp.partition)):
            raise await self._make_stopped_error("`copy --stranded` has changed the record order")
        producer = ProducerStamp(
            producer_id, 0, (before.source_end - before.cut) % _SEQUENCE_MODULUS
        )
        batch = _encode(records, codec, producer)
        try:
            offset: int = await self._rounds.submit(produce, source, (self.tp, batch))
        except SourceRefusalError as error:
            if error.code not in _RECORD_ERRORS:
                raise
            if len(records) == 1:
                problem = f"offset {records[0].offset} {_RECORD_ERRORS[error.code]}"
                raise await self._make_stopped_error(problem) from error
            half = len(records) // 2
            await self._send(records[:half], codec)
            await self._send(records[half:], codec)
            return
        # If a pending batch was deleted here but arrived late, Kafka took this one for a duplicate.
        is_replacement = before.sent_count and before.sent_hash != self.checkpoint.sent_hash
        if is_replacement and offset == before.source_end and not await self._is_pending_appended():
            raise await self._make_stopped_error("Kafka has appended an earlier batch instead")
        self.checkpoint = self.checkpoint.after_append()
        if offset != before.source_end:
            raise await self._make_stopped_error(
                _describe_foreign_writes(before.source_end, offset)
            )

    async def _save_checkpoint(self) -> None:
        if self.checkpoint != self._saved:
            update = Update(self.log.topic_id, self.tp.partition, self.checkpoint, self._epoch)
            await self._rounds.submit(Checkpoints.save, self._clusters.checkpoints, update)
            self._saved = self.checkpoint
        self._check_writer()

    def _check_writer(self) -> None:
        if not self._clusters.checkpoints.is_writer(self.tp.topic, self._epoch):
            raise WriterFencedError(self.tp.topic, "another process copies it back now: retry")

    async def _is_pending_appended(self) -> bool:
        """Whether Kafka has appended the batch that the checkpoint records as in flight."""
        source, offset = self._clusters.source, self.checkpoint.source_end
        found = await fetch_committed(source, self.tp, offset, offset + 1)
        records = [
            record
            for batch in found.batches
            if kafka.read_record_batch_header(batch).producer_id == self.checkpoint.producer_id
            for record in records_of(kafka.decode_record_batch(batch))
        ]
        return _hash(records) == self.checkpoint.sent_hash

    async def _make_stopped_error(self, problem: str) -> StoppedError:
        """Build an error that also counts the records that a rollback would lose now."""
        left = f"{await self.count_remaining():,} records from offset {self.checkpoint.position} on"
        reason = f"partition {self.tp.partition}: {problem}; {left} are only on the target"
        return StoppedError(self.tp.topic, reason)


async def find_missed_tombstones(
    clusters: Clusters, copies: Sequence[ReverseCopy]
) -> list[ReverseCopy]:
    """Return the copies of which the target may have removed a tombstone that Kafka needs.

    Raises:
        ClientError: The target does not respond.
    """
    expired_to = await clusters.admin.compaction_offsets(
        [copy.tp for copy in copies], tombstones=True
    )
    return [copy for copy in copies if expired_to[copy.tp] > copy.tombstones_needed_from]


async def record_copied_tombstones(clusters: Clusters, copies: Sequence[ReverseCopy]) -> None:
    """Advance `tombstones_needed_from` where compaction has passed it, before tombstones expire.

    Raises:
        ClientError: The target does not respond.
    """
    compacted_to = await clusters.admin.compaction_offsets([copy.tp for copy in copies])
    due = {
        copy: copy.checkpoint.position  # first, so these records were read before the next request
        for copy in copies
        if copy.tombstones_needed_from < min(compacted_to[copy.tp], copy.checkpoint.position)
    }
    if due:
        missed = await find_missed_tombstones(clusters, list(due))
        await clusters.checkpoints.put(
            {copy.tombstones_key: at for copy, at in due.items() if copy not in missed}
        )
        await clusters.checkpoints.refresh()


async def _check_cutover_offset(
    clusters: Clusters, tp: TopicPartition, log: ImportPosition, source_end: int
) -> None:
    """Check a partition without a checkpoint: its imported batches must end where Kafka's log does.

    Such a partition was added after the cutover, or its import was ended by hand.
    """
    imported_end = 0
    if log.log_start_offset < source_end <= log.next_offset:
        found = await clusters.importer.read(tp, source_end - 1)
        for header, _ in iterate_batches(found.batches):
            if header.source_epoch >= 0:
                imported_end = header.next_offset
    if imported_end != source_end:
        raise StoppedError(
            tp.topic,
            f"partition {tp.partition} was not cut over by `migrate cutover`, and its imported"
            f" records do not end at {source_end} as Kafka's do: cannot identify new records",
        )


def _describe_foreign_writes(start: int, stop: int) -> str:
    return (
        f"another producer wrote offsets {start} to {stop - 1} to Kafka after the cutover,"
        " and two histories cannot be joined"
    )


def _predict_error(record: Record, codec: int, limits: Mapping[str, str]) -> int:
    """Return the error with which Kafka's limits on keys and sizes refuse a record; 0 for none."""
    if record.key is None and "compact" in limits.get("cleanup_policy", ""):
        return kafka.KafkaErrorCode.INVALID_RECORD
    if (bytes_max := limits.get("max_message_bytes")) is None:
        return 0
    content_bytes = len(record.key or b"") + len(record.value or b"")
    if record.headers or 2 * content_bytes > int(bytes_max):  # encoding is slow
        size_bytes = len(_encode([record], codec, ProducerStamp(0, 0, 0)))
        return kafka.KafkaErrorCode.MESSAGE_TOO_LARGE if size_bytes > int(bytes_max) else 0
    return 0


def _hash(records: Sequence[Record]) -> str:
    """Hash records without their timestamps, which Kafka replaces under LogAppendTime."""
    return xxh3_128_hexdigest(msgpack.packb([(one.key, one.value, one.headers) for one in records]))


def _encode(records: Sequence[Record], codec: int, stamp: ProducerStamp) -> bytes:
    _, times_ms, keys, values, headers = map(list, zip(*records, strict=True))
    return kafka.encode_record_batch(
        values,
        keys,
        base_timestamp_ms=times_ms[0],
        timestamp_deltas=[each - times_ms[0] for each in times_ms],
        flat_headers=headers,
        codec=codec,
        producer=stamp,
    )
