"""Migration state and reads on the target StreamBus cluster."""

from __future__ import annotations

import asyncio
from enum import StrEnum
from typing import TYPE_CHECKING

from streambus_client import Security
from streambus_client.errors import (
    BrokerError,
    ImportConflictError,
)
from streambus_client.runtime.topic_settings import read_topic_settings
from streambus_migrate.comparison import Record, records_of
from streambus_migrate.errors import StoppedError
from streambus_migrate.switching.concurrency import map_concurrently
from streambus_protocol import BatchFlags, ErrorCode, check_batch, decode_columns, iterate_batches

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Collection, Mapping

    from streambus_client import AsyncAdmin, AsyncImporter, LogSlice, TopicPartition
    from streambus_migrate.plan import Plan, PlannedTopic
    from streambus_protocol import BatchHeader


_LEADER_ATTEMPTS, _LEADER_PAUSE_S = 1500, 0.02
_EXTENSIONS_MAX = 100  # how often `read_compacted` moves its end


class MigrationState(StrEnum):
    """The migration state of a topic on the target, as recorded in the topic's settings."""

    MISSING = "not created"
    COPYING = "copying"
    SWITCHED = "cut over"
    ROLLED_BACK = "rolled back"
    FOREIGN = "another topic"

    @property
    def blocker(self) -> str:
        """Why a topic in this state cannot import from Kafka; empty if it can."""
        return _BLOCKERS.get(self, "")


_BLOCKERS = {
    MigrationState.MISSING: "it is not on the target: `migrate topics` creates it",
    MigrationState.SWITCHED: "it was cut over",
    MigrationState.ROLLED_BACK: (
        "a rollback has left different offsets or timestamps in Kafka, or is unfinished: let"
        " `migrate rollback` finish, and repeat this; first delete the topic on the target if"
        " `migrate status` then shows `rolled back`, which discards the target's records"
    ),
    MigrationState.FOREIGN: "the target's topic of this name is not a copy of this Kafka topic",
}


def rollback_marker(provenance: str) -> str:
    """Return the ``imported_from`` value that marks a topic as rolled back."""
    return f"rollback:{provenance}"


async def fetch_migration_state(
    admin: AsyncAdmin, plan: Plan, topic: PlannedTopic
) -> MigrationState:
    """Determine a target topic's migration state from the origin recorded in its settings.

    Raises:
        ClientError: The target does not respond.
    """
    return (await fetch_migration_states(admin, plan, [topic]))[topic.name]


async def fetch_migration_states(
    admin: AsyncAdmin, plan: Plan, topics: Collection[PlannedTopic]
) -> dict[str, MigrationState]:
    """Determine the states of topics with one request; raises as `fetch_migration_state`."""
    configs = await read_topic_settings(admin, [topic.name for topic in topics])
    states = dict.fromkeys((topic.name for topic in topics), MigrationState.MISSING)
    for topic in topics:
        if topic.name in configs:
            states[topic.name] = migration_state(configs[topic.name], plan.provenance(topic))
    return states


def migration_state(config: Mapping[str, str], planned: str) -> MigrationState:
    """Derive a topic's state from its settings, and the ``imported_from`` of a copy. Pure."""
    origin = config.get("imported_from")
    if origin != planned:
        return (
            MigrationState.ROLLED_BACK
            if origin == rollback_marker(planned)
            else MigrationState.FOREIGN
        )
    return MigrationState.COPYING if config.get("importing") == "true" else MigrationState.SWITCHED


async def read_batches(
    importer: AsyncImporter, tp: TopicPartition, start: int, stop: int, bytes_max: int = 8 << 20
) -> AsyncGenerator[tuple[list[tuple[BatchHeader, memoryview]], int]]:
    """Read the committed batches between two offsets; yield (batches, next offset) per fetch.

    The iteration ends early at an open transaction.

    Raises:
        ClientError: The target does not respond, or has deleted ``start``.
        BatchError: A batch is corrupt.
    """
    while start < stop:
        found = await importer.read(tp, start, bytes_max=bytes_max)
        if found.next_offset <= start:
            return
        start = min(stop, found.next_offset)
        yield data_batches(found.batches, stop), start


async def read_compacted(
    importer: AsyncImporter, tp: TopicPartition, start: int, stop: int
) -> AsyncGenerator[tuple[list[Record], int]]:
    """Read the keys of a live compacted log; yield (committed records, next offset) per fetch.

    A record after ``stop`` can replace one before it, which compaction then removes. After a fetch
    with a gap, the read therefore continues to the end that this fetch reported. That end precedes
    all open transactions. The iteration ends early at an open transaction before ``stop``.

    Raises:
        StoppedError: The fetches after ``stop`` keep finding gaps and a later end.
        ClientError: The target does not respond, or has deleted ``start``.
        BatchError: A batch is corrupt.
    """
    end = stop
    extension_count = 0
    while start < end:
        if extension_count > _EXTENSIONS_MAX:
            problem = "is written and compacted faster than it can be read: pause its producers"
            raise StoppedError(tp.topic, f"partition {tp.partition} {problem}, and repeat this")
        found = await importer.read(tp, start)
        if found.next_offset <= start:
            return
        if found.end_offset > end and _has_gap(found, start):
            end = found.end_offset
            extension_count += start >= stop
        records = [
            record
            for _, batch in data_batches(found.batches, found.next_offset)
            for record in records_of(decode_columns(batch, verify=False))
            if record.offset >= start
        ]
        start = found.next_offset
        yield records, start


def _has_gap(found: LogSlice, start: int) -> bool:
    """Whether a fetch from ``start`` lacks an offset, whose record was compacted or aborted."""
    headers = [header for header, _ in iterate_batches(found.batches)]
    first = min(start, headers[0].base_offset) if headers else start
    return sum(header.record_count for header in headers) < found.next_offset - first


def data_batches(batches: bytes, stop: int) -> list[tuple[BatchHeader, memoryview]]:
    """Return the batches of records that begin before an offset.

    Raises:
        BatchError: A batch is corrupt.
    """
    found = []
    for header, batch in iterate_batches(batches):
        if header.base_offset < stop and not header.flags & BatchFlags.CONTROL:
            check_batch(batch)
            found.append((header, batch))
    return found


async def find_importing(
    importer: AsyncImporter,
    partitions: Collection[TopicPartition],
    ends: Mapping[tuple[str, int], int] | None = None,
) -> set[TopicPartition]:
    """Ask leaders, with empty import requests, which partitions refuse producers.

    Args:
        importer: The target's client.
        partitions: The partitions to ask about.
        ends: Their end offsets, which save a round trip.

    Raises:
        ClientError: The target does not respond.
    """
    if ends is None:
        logs = await map_concurrently(importer.position, partitions)
        ends = {tp: log.next_offset for tp, log in logs.items()}

    async def is_importing(tp: TopicPartition) -> bool:
        try:
            await importer.append(tp, start=ends[tp], end=ends[tp])
        except ImportConflictError:
            pass  # a copier has just appended
        except BrokerError as error:
            if error.code != ErrorCode.TOPIC_NOT_IMPORTING:
                raise
            return False
        return True

    return {tp for tp, found in (await map_concurrently(is_importing, partitions)).items() if found}


async def wait_for_leaders(
    importer: AsyncImporter,
    partitions: Collection[TopicPartition],
    ends: Mapping[tuple[str, int], int] | None = None,
    *,
    importing: bool,
) -> None:
    """Wait until the leaders have applied a change of the setting ``importing``.

    The other arguments are those of `find_importing`.

    Raises:
        StoppedError: A leader has not applied it in time.
        ClientError: The target does not respond.
    """
    left = set(partitions)
    for _ in range(_LEADER_ATTEMPTS):
        found = await find_importing(importer, left, ends)
        left = left - found if importing else found
        if not left:
            return
        await asyncio.sleep(_LEADER_PAUSE_S)
    tp = min(left)
    verb = "accepts" if importing else "rejects"
    raise StoppedError(tp.topic, f"partition {tp.partition} still {verb} writes")


def target_security() -> Security | None:
    """Load the target's security profile: STREAMBUS_PROFILE, or else the default profile.

    A result of None means that connections do not use TLS.

    Raises:
        InvalidArgumentError: The named profile does not exist.
    """
    return Security.chosen()
