"""Read the start of many offset ranges from both clusters at once.

The ranges of a resumed comparison are short, so these reads usually cover them. Its round trips
then do not grow with the number of partitions.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, NamedTuple

from streambus_client import TopicPartition
from streambus_client.errors import ClientError
from streambus_migrate.source.fetcher import fetch_first_batches
from streambus_migrate.switching.concurrency import map_concurrently
from streambus_migrate.target import read_batches
from streambus_protocol.errors import ProtocolError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_migrate.clusters import Clusters
    from streambus_migrate.source.committed import CommittedBatches
    from streambus_protocol import BatchHeader

_SIZE_FACTOR = 2
_SPARE_BYTES = 4096
"""The size of a copy's read, from that of Kafka's batches, whose headers are shorter."""


class FirstRead(NamedTuple):
    """The first batches of a range.

    Attributes:
        offsets: The whole range.
        source: Kafka's batches.
        copy_batches: The copy's batches.
        copy_reached: The offset at which reading the copy continues.
    """

    offsets: range
    source: CommittedBatches
    copy_batches: list[tuple[BatchHeader, memoryview]]
    copy_reached: int


async def read_first(
    clusters: Clusters, ranges: Mapping[tuple[str, int], range]
) -> dict[tuple[str, int], FirstRead]:
    """Read as much as fits into one response of each Kafka broker, and the same of the copies.

    A partition with an error is left out, so that the next read of it reports the error.
    """
    fetched = await fetch_first_batches(clusters.source, ranges, "verify 0")

    async def add_copy(tp: tuple[str, int]) -> FirstRead:
        offsets = ranges[tp]
        source = fetched[tp]
        bytes_max = _SIZE_FACTOR * sum(map(len, source.batches)) + _SPARE_BYTES
        reading = read_batches(
            clusters.importer, TopicPartition(*tp), offsets.start, offsets.stop, bytes_max
        )
        with suppress(ClientError, ProtocolError):
            async with aclosing(reading):
                async for batches, reached in reading:
                    return FirstRead(offsets, source, batches, reached)
        return FirstRead(offsets, source, [], offsets.start)

    return await map_concurrently(add_copy, fetched)
