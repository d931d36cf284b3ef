"""Reads the segments that the store keeps although no log references them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.log.compaction import is_control
from streambus_broker.remote.names import HELD

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from streambus_broker.remote.repository import TierRepository


async def unexplained_batches(
    repository: TierRepository, partition_id: int
) -> AsyncIterator[memoryview]:
    """Yield the committed batches of a partition's unexplained segments, each once.

    Raises:
        DamagedObjectError, OSError: The list or a segment cannot be read.
    """
    listed = bytes(await repository.store.read(f"{HELD}/{partition_id}"))
    seen: dict[int, range] = {}  # by leader epoch; repeated uploads overlap
    for name in listed.decode(errors="replace").split():
        for part in await repository.read_index(await repository.describe_segment(name)):
            chunk = await repository.read_chunk(part)
            for header, batch, _ in chunk.scan(part.start_offset, part.end_offset):
                offset, before = header.base_offset, seen.get(header.leader_epoch, range(0))
                if offset in before:
                    continue
                start = before.start if offset == before.stop else offset
                seen[header.leader_epoch] = range(start, header.next_offset)
                if not (is_control(header) or chunk.is_aborted(header.producer_id, offset)):
                    yield batch
