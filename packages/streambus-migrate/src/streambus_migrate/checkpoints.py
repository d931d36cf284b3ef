"""Per-partition checkpoints: the cutover offset, and the progress of the reverse copy to Kafka.

These offsets cannot be derived from the two logs: retention and compaction remove records on both
sides, and a forgotten producer may write to Kafka. So the checkpoints are kept in a compacted topic
of the target. A key names a partition by its topic's id; a value is a `Checkpoint` as JSON.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from streambus_client import TopicPartition
from streambus_client.errors import TopicExistsError, TopicNotFoundError
from streambus_migrate.comparison import records_of
from streambus_migrate.target import read_batches
from streambus_protocol import decode_columns

if TYPE_CHECKING:
    from streambus_client import AsyncAdmin, AsyncImporter, AsyncProducer

TOPIC = "_migration"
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


class Checkpoints:
    """Reads and writes the checkpoints that are stored in a topic on the target cluster."""

    def __init__(self, admin: AsyncAdmin, importer: AsyncImporter, producer: AsyncProducer) -> None:
        self._admin = admin
        self._importer = importer
        self._producer = producer
        self._values: dict[bytes | None, bytes | None] = {}
        self._read_to = 0
        self._reading = asyncio.Lock()
        self._has_topic = False

    async def load(self, topic_id: bytes, partition: int) -> Checkpoint | None:
        """Return the newest checkpoint of a partition; None if it was never cut over.

        Raises:
            ClientError: The target does not respond.
        """
        async with self._reading:
            try:
                log = await self._importer.position(_LOG)
            except TopicNotFoundError:
                return None
            start = max(self._read_to, log.log_start_offset)
            async for batches, reached in read_batches(
                self._importer, _LOG, start, log.next_offset
            ):
                for _, batch in batches:
                    for record in records_of(decode_columns(batch)):
                        self._values[record.key] = record.value
                self._read_to = reached
        value = self._values.get(_key(topic_id, partition))
        return None if value is None else Checkpoint(**json.loads(value))

    async def save(self, topic_id: bytes, partition: int, checkpoint: Checkpoint) -> None:
        """Write a checkpoint; it is on the target's disks when this returns.

        Raises:
            ClientError: The target does not respond. The checkpoint may have been written.
        """
        if not self._has_topic:
            with suppress(TopicExistsError):
                config = {"cleanup_policy": "compact"}
                await self._admin.create_topic(TOPIC, partitions=1, config=config)
            self._has_topic = True
        value = json.dumps(asdict(checkpoint)).encode()
        await self._producer.send(TOPIC, value, key=_key(topic_id, partition), partition=0)


def _key(topic_id: bytes, partition: int) -> bytes:
    return f"{topic_id.hex()}/{partition}".encode()
