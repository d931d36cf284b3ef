"""Per-partition checkpoints: the cutover offset, and the progress of the reverse copy to Kafka.

These offsets cannot be derived from the two logs: retention and compaction remove records on both
sides, and a forgotten producer may write to Kafka. So the checkpoints are kept in a compacted topic
of the target. A key names a partition by its topic's id; a value is a `Checkpoint` as JSON.

The topic also holds the other facts that commands must remember, each kind under its own key
prefix. A key of the form ``NAME#MEMBER`` belongs to a set. Readers ignore unknown keys.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_client import TopicPartition
from streambus_client.errors import ClientError, TopicExistsError, TopicNotFoundError
from streambus_migrate.comparison import Record, records_of
from streambus_migrate.plan import CHECKPOINT_TOPIC
from streambus_migrate.switching.concurrency import run_concurrently
from streambus_migrate.target import data_batches
from streambus_protocol import decode_columns

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from streambus_client import AsyncAdmin, AsyncImporter, AsyncProducer, ImportPosition, LogSlice

TOPIC = CHECKPOINT_TOPIC
_COMMIT_PAUSE_S = 0.02
_LOG = TopicPartition(TOPIC, 0)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The progress of copying one partition's new records back to Kafka after the cutover.

    Each batch is recorded here as pending before it is sent. After a crash, Kafka's log must end
    immediately before or after the pending batch. Any other record came from another producer.

    Attributes:
        cut: The offset at which both logs ended at the cutover.
        position: The target offset up to which records have been copied back to Kafka, exclusive.
        source_end: Kafka's end offset after the records before ``position``.
        producer_id: The idempotent producer that writes to Kafka; -1 before the first batch.
        sent_count: Records in the pending batch; 0 if no batch is pending.
        sent_position: The value of ``position`` once Kafka has appended the pending batch.
        sent_hash: Hash of the pending batch's keys, values and headers.
    """

    cut: int
    position: int
    source_end: int
    producer_id: int = -1
    sent_count: int = 0
    sent_position: int = 0
    sent_hash: str = ""

    @property
    def offset_delta(self) -> int:
        """The target's offset minus Kafka's offset, at ``position``."""
        return self.position - self.source_end

    def after_append(self) -> Checkpoint:
        """Return the checkpoint that applies once Kafka has appended the pending batch."""
        source_end = self.source_end + self.sent_count
        return Checkpoint(self.cut, self.sent_position, source_end, self.producer_id)


class Entry(NamedTuple):
    """The newest value of a key.

    Attributes:
        offset: The offset of that value in the checkpoint topic.
        value: The decoded JSON.
        first_offset: The offset of the key's oldest value that was read.
        write_count: The number of its values that were read.
    """

    offset: int
    value: Any
    first_offset: int
    write_count: int


class Update(NamedTuple):
    """A partition's new checkpoint, and the epoch of its writer."""

    topic_id: bytes
    partition: int
    checkpoint: Checkpoint
    epoch: int


class Checkpoints:
    """Reads and writes the checkpoints that are stored in a topic on the target cluster.

    Every coroutine raises ClientError if the target does not respond, or refuses the caller. A
    failed write may have been applied.
    """

    def __init__(self, admin: AsyncAdmin, importer: AsyncImporter, producer: AsyncProducer) -> None:
        self._admin = admin
        self._importer = importer
        self._producer = producer
        self._entries: dict[str, dict[str, Entry]] = {}
        self._read_to = 0
        self._fetched_end = 0  # the log's end, as the last fetch reported it
        self._reading = asyncio.Lock()
        self._topic_id: bytes | None = None
        self._begun_count = 0  # of refreshes
        self._last_complete = 0  # the number of the last refresh that has read to the log's end

    async def refresh(self, end: int | None = None, *, expects_records: bool = False) -> None:
        """Read the topic's new records, for `get` and `members`; wait for those not committed yet.

        Concurrent callers share a refresh that begins after their calls.

        Args:
            end: Only the records before this offset are needed.
            expects_records: Fetch while asking for the log's end, which then saves a round trip.
        """
        begun_count = self._begun_count
        await asyncio.sleep(0)  # lets the other callers of this turn arrive
        async with self._reading:
            is_read = self._last_complete > begun_count if end is None else self._has_read(end)
            if is_read:
                return
            self._begun_count += 1
            log = await self._find_log(prefetch=expects_records or end is not None)
            log_end = log.next_offset if log else 0
            while not self._has_read(min(log_end, end or log_end)):
                fetched = await self._importer.read(_LOG, self._read_to)
                has_advanced = fetched.next_offset > self._read_to
                self._apply_slice(fetched)
                if not has_advanced:
                    await asyncio.sleep(_COMMIT_PAUSE_S)
            if self._read_to >= log_end:
                self._last_complete = self._begun_count

    def _has_read(self, end: int) -> bool:
        """A read must also reach the end that its last fetch reported.

        A record after ``end`` can replace one before it, which compaction then removes.
        """
        return self._read_to >= max(end, self._fetched_end)

    async def _find_log(self, *, prefetch: bool) -> ImportPosition | None:
        """Return the log's position, and forget the entries of a topic that was deleted."""
        fetched = None
        log = None

        async def fetch() -> None:
            nonlocal fetched
            with suppress(ClientError):  # the next read meets a lasting error again
                fetched = await self._importer.read(_LOG, self._read_to)

        async def locate() -> None:
            nonlocal log
            with suppress(TopicNotFoundError):
                log = await self._importer.position(_LOG)

        await (run_concurrently(fetch(), locate()) if prefetch and self._topic_id else locate())
        if (topic_id := log.topic_id if log else None) != self._topic_id:
            self._topic_id, self._entries, self._read_to = topic_id, {}, 0
            self._fetched_end = 0
        elif fetched:
            self._apply_slice(fetched)
        if log:
            self._read_to = max(self._read_to, log.log_start_offset)
        return log

    def _apply_slice(self, fetched: LogSlice) -> None:
        for _, batch in data_batches(fetched.batches, fetched.next_offset):
            for record in records_of(decode_columns(batch)):
                self._apply(record)
        self._read_to = max(self._read_to, fetched.next_offset)
        self._fetched_end = fetched.end_offset

    def _apply(self, record: Record) -> None:
        name, _, member = (record.key or b"").decode(errors="replace").partition("#")
        members = self._entries.setdefault(name, {})
        if record.value is None:
            members.pop(member, None)
        elif name:
            former = members.get(member) or Entry(record.offset, None, record.offset, 0)
            members[member] = Entry(
                record.offset, json.loads(record.value), former.first_offset, former.write_count + 1
            )

    def members(self, name: str) -> dict[str, Entry]:
        """Return the members of a set, as of the last `refresh`."""
        return dict(self._entries.get(name, {}))

    def get(self, key: str) -> Any:
        """Return a key's value as of the last `refresh`; None if it has none."""
        entry = self.entry(key)
        return entry.value if entry else None

    def entry(self, key: str) -> Entry | None:
        """Return a key's entry as of the last `refresh`; None if it has none."""
        name, _, member = key.partition("#")
        return self._entries.get(name, {}).get(member)

    def claim_count(self, topic: str) -> int:
        """Return how many calls of `claim` for a topic have been read."""
        entry = self.entry(f"writer/{topic}")
        return entry.write_count if entry else 0

    async def put(self, values: Mapping[str, Any]) -> int:
        """Write values durably; None deletes a key. Return the last offset, or -1 for no values."""
        return max(await self.put_each(values), default=-1)

    async def put_each(self, values: Mapping[str, Any]) -> list[int]:
        """Write values in order, as `put`; return the offset of each."""
        if values and self._topic_id is None:
            await self._create_topic()
        sent = []
        for key, value in values.items():
            encoded = None if value is None else json.dumps(value).encode()
            sent.append(await self._producer.submit(TOPIC, encoded, key=key.encode(), partition=0))
        return [(await each).offset for each in sent]

    async def check_writable(self) -> None:
        """Check the caller's grants for `put`. Nothing is written."""
        await self._create_topic(validate_only=True)
        await self._admin.check_permission("read", TOPIC)
        await self._admin.check_permission("write", TOPIC)

    async def _create_topic(self, *, validate_only: bool = False) -> None:
        await self.refresh()
        if self._topic_id is None:
            with suppress(TopicExistsError):
                config = {"cleanup_policy": "compact"}
                await self._admin.create_topic(
                    TOPIC, partitions=1, config=config, validate_only=validate_only
                )

    async def load(self, topic_id: bytes, partition: int) -> Checkpoint | None:
        """Return the newest checkpoint of a partition; None if it was never cut over."""
        await self.refresh()
        return self.get_checkpoint(topic_id, partition)

    def get_checkpoint(self, topic_id: bytes, partition: int) -> Checkpoint | None:
        """Return the result of `load` as of the last `refresh`."""
        members = self.members(partition_key(topic_id, partition)).items()
        return newest_checkpoint({int(at or -1): Checkpoint(**each.value) for at, each in members})

    async def claim(self, topic: str) -> int:
        """Become the only process that copies a topic back to Kafka; return the writer's epoch."""
        epoch = await self.put({f"writer/{topic}": True})
        await self.refresh(epoch + 1)
        return epoch

    def is_writer(self, topic: str, epoch: int) -> bool:
        """Whether no other process has claimed a topic since, as of the last `refresh`."""
        return any(each.offset == epoch for each in self.members(f"writer/{topic}").values())

    async def save(self, updates: Sequence[Update]) -> list[None]:
        """Write checkpoints durably, and read all earlier claims; a sender for `Rounds`.

        Each writer has its own key, so a fenced writer cannot overwrite its successor's progress.
        The key without an epoch is the one that earlier releases read.
        """
        values: dict[str, Any] = {}
        for topic_id, partition, checkpoint, epoch in updates:
            key = partition_key(topic_id, partition)
            values[f"{key}#{epoch}"] = values[key] = asdict(checkpoint)
            values |= {f"{key}#{at}": None for at in self.members(key) if at and int(at) < epoch}
        await self.refresh(await self.put(values) + 1)
        return [None] * len(updates)


def newest_checkpoint(by_epoch: Mapping[int, Checkpoint]) -> Checkpoint | None:
    """Choose the checkpoint with the most progress; a tie goes to the latest writer. Pure."""
    return max(
        (by_epoch[epoch] for epoch in sorted(by_epoch, reverse=True)),
        key=lambda each: (each.cut, each.source_end, each.sent_count > 0),
        default=None,
    )


def stranded_key(topic_id: bytes, partition: int) -> str:
    """Return the key that has a value once `copy --stranded` has written to a partition."""
    return f"stranded/{partition_key(topic_id, partition)}"


def partition_key(topic_id: bytes, partition: int) -> str:
    """Return the key of a partition's checkpoint."""
    return f"{topic_id.hex()}/{partition}"
