"""Append the records that reached Kafka after the cutover to the target, at new offsets.

Records and progress are written in one transaction, so a repeated command copies no record twice.
Each transaction also consumes from the checkpoint topic, as a member of one group. The coordinator
thus lets one command write at a time, and fences a command that has lost its turn.
"""

from __future__ import annotations

import json
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from streambus_client import AsyncConsumer, AsyncProducer
from streambus_client.errors import BrokerError
from streambus_migrate.checking.stranded import read_source
from streambus_migrate.checkpoints import TOPIC
from streambus_migrate.errors import StoppedError
from streambus_migrate.source.inventory import EARLIEST, list_offsets
from streambus_migrate.target import read_compacted, target_security

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from streambus_migrate.checking.stranded import Divergence
    from streambus_migrate.clusters import Clusters
    from streambus_migrate.comparison import Record


_GROUP = "streambus-migrate"
_TURN_WAIT_S = 5


class Writer(NamedTuple):
    """The clients of a command's transactions."""

    producer: AsyncProducer
    member: AsyncConsumer


@asynccontextmanager
async def open_writer(clusters: Clusters, target: str) -> AsyncIterator[Writer]:
    """Open a writer, which joins the group at its first transaction."""
    security = target_security()
    async with (
        AsyncProducer(target, security=security) as producer,
        AsyncConsumer(
            target, TOPIC, group=_GROUP, commit="manual", start="earliest",
            out_of_range="earliest", security=security,
        ) as member,
    ):  # fmt: skip
        yield Writer(producer, member)
    with suppress(BrokerError):  # it may be missing or in use; monitoring would show its lag
        await clusters.admin.delete_group(_GROUP)


async def copy_stranded(
    clusters: Clusters, writer: Writer, found: Divergence, tell: Callable[[str], None]
) -> bool:
    """Bring one partition's stranded records over; return False if Kafka had deleted some.

    In a compacted topic, a record is left out if the target has a newer one with its key.

    Raises:
        StoppedError: Another command is copying the same records, or as `read_compacted`.
        SourceError, ClientError: One of the clusters does not respond.
    """
    tp, done = found.tp, found.stranded.start
    earliest = (await list_offsets(clusters.source, [tp], EARLIEST))[tp]
    first = max(done, earliest)
    if first > done:
        tell(f"{tp}: Kafka has already deleted offsets {done} to {first - 1}")
        await _append(clusters, writer, found, [], range(done, first))
    newest_ms = await _read_key_times(clusters, found, range(max(found.start, earliest), first))
    offsets, done, copied, skipped = range(first, found.stranded.stop), first, 0, 0
    async for records, reached in read_source(clusters, tp, offsets, found.producer_id):
        kept = [each for each in records if each.timestamp_ms >= newest_ms.get(each.key, -1)]
        await _append(clusters, writer, found, kept, range(done, reached))
        done, copied, skipped = reached, copied + len(kept), skipped + len(records) - len(kept)
    tell(f"{tp}: {copied:,} stranded records copied")
    if skipped:
        tell(f"{tp}: {skipped:,} left out, because the target has newer values for their keys")
    return first == found.stranded.start


async def _read_key_times(
    clusters: Clusters, found: Divergence, copied: range
) -> dict[bytes | None, int]:
    """Return when each key of a compacted partition was last written since the cutover.

    Records from Kafka's ``copied`` offsets do not count: its later records replace them.
    """
    tp = found.tp
    if "compact" not in (await clusters.admin.describe_topic(tp.topic)).config["cleanup_policy"]:
        return {}
    log = await clusters.importer.position(tp)
    start = max(found.cut, log.log_start_offset)
    times: dict[bytes | None, int] = {}
    async for records, _ in read_compacted(clusters.importer, tp, start, log.next_offset):
        times.update((each.key, each.timestamp_ms) for each in records)
    async for records, _ in read_source(clusters, tp, copied, found.producer_id):
        for each in records:
            if times.get(each.key) == each.timestamp_ms:
                del times[each.key]
    return times


async def _append(
    clusters: Clusters, writer: Writer, found: Divergence, records: list[Record], offsets: range
) -> None:
    checkpoints, tp = clusters.checkpoints, found.tp
    while True:
        await checkpoints.put({"stranded/turn": True})  # so that there is a record to consume
        if turn := await writer.member.poll(_TURN_WAIT_S):
            break
    await checkpoints.refresh()
    if (stored := checkpoints.get(found.key)) and stored["copied_to"] != offsets.start:
        raise StoppedError(tp.topic, "another command has copied these records: repeat this")
    progress = json.dumps({"start": found.start, "copied_to": offsets.stop}).encode()
    async with writer.producer.transaction(writer.member, records=turn) as transaction:
        for record in records:
            flat = record.headers or ()
            await transaction.send(
                tp.topic,
                record.value,
                key=record.key,
                partition=tp.partition,
                headers=list(zip(flat[::2], flat[1::2], strict=True)),
                timestamp_ms=record.timestamp_ms if record.timestamp_ms >= 0 else None,
            )
        await transaction.send(TOPIC, progress, key=found.key.encode(), partition=0)
    if not transaction.committed:
        raise StoppedError(tp.topic, "the copy was interrupted: repeat this")
