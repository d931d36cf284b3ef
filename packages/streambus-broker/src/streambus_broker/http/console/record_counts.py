"""Counts the records of a topic: its offsets, less those that hold transaction markers."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.log.compaction import NO_COMPACTION
from streambus_broker.network.peers import PeerError
from streambus_protocol import CountMarkersRequest, CountMarkersResponse, MarkerQuery, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.http.console.page_request import PageRequest
    from streambus_broker.http.console.partition_reader import PartitionRange
    from streambus_broker.log.partition import PartitionLog

_SCAN_BYTES_MAX = 4 * 1024 * 1024
"""Larger topics are counted from the index alone, so that a page does not wait for a scan."""


class RecordCount(NamedTuple):
    """The number of records in a range of offsets.

    Attributes:
        records: The offsets that are not known to hold markers.
        markers: The offsets that hold markers.
        is_exact: False if ``records`` may include aborted records, gaps or further markers.
    """

    records: int = 0
    markers: int = 0
    is_exact: bool = True

    def plus(self, other: RecordCount) -> RecordCount:
        """The count of both ranges."""
        is_exact = self.is_exact and (other.is_exact or not other.records)
        return RecordCount(self.records + other.records, self.markers + other.markers, is_exact)


def count_in_log(log: PartitionLog, start: int, stop: int) -> RecordCount:
    """Count the records of a local replica, without reading it."""
    markers = log.markers.count(start, stop)
    is_exact = (
        log.markers.first_unknown(start, stop) is None
        and log.compaction == NO_COMPACTION
        and not log.transactions.needs_filtering
        and not (markers and log.remote)  # remote transactions may have aborted
        and not (log.settings.importing or log.settings.imported_from)  # imports keep their gaps
    )
    return RecordCount(max(0, stop - start - markers), markers, is_exact)


def remote_size_bytes(page: PageRequest, topic: TopicRecord) -> int:
    """The size of a topic's records in tiered storage; the newest may also be local."""
    logs = page.broker.node.state.remote_logs
    found = (logs.get(each.partition_id) for each in topic.partitions) if logs else ()
    return sum(each.size_bytes for each in found if each is not None)


async def count_records(
    page: PageRequest, topic: str, extents: Sequence[PartitionRange]
) -> RecordCount | None:
    """Count the readable records of a topic; None if a partition is unavailable."""
    if any(each.problem for each in extents):
        return None
    is_small = sum(each.size_bytes or 0 for each in extents) <= _SCAN_BYTES_MAX
    markers = await _scan_markers(page, topic, extents) if is_small else {}
    total = RecordCount()
    for each in extents:
        await page.turn.yield_if_expired()
        log = page.reader.local_log(topic, each.partition)
        if log is not None:
            total = total.plus(count_in_log(log, each.start, each.stop))
        else:
            known = markers.get(each.partition, 0)
            total = total.plus(RecordCount(each.stop - each.start - known, known, is_exact=False))
    return total


async def is_marker(page: PageRequest, topic: str, extent: PartitionRange, offset: int) -> bool:
    """Whether an offset is known to hold a transaction marker."""
    one = extent._replace(start=offset, stop=offset + 1, size_bytes=None)
    count = await count_records(page, topic, [one])
    return count is not None and count.markers > 0


async def _scan_markers(
    page: PageRequest, topic: str, extents: Sequence[PartitionRange]
) -> dict[int, int]:
    """Have a replica of each partition index its markers; return their number by partition."""
    by_broker: dict[int, list[MarkerQuery]] = {}
    for each in extents:
        await page.turn.yield_if_expired()
        log = page.reader.local_log(topic, each.partition)
        if each.start < each.stop and (
            log is None or log.markers.first_unknown(each.start, each.stop)
        ):
            broker_id = each.leader if log is None else page.broker.node.config.node_id
            query = MarkerQuery(topic, each.partition, each.start, each.stop, ())
            by_broker.setdefault(broker_id, []).append(query)
    counts: dict[int, int] = {}
    for broker_id, queries in by_broker.items():
        with suppress(PeerError, RefusedError):  # earlier releases lack this request
            request = CountMarkersRequest(tuple(queries))
            response = await page.send_to_broker(broker_id, request, CountMarkersResponse)
            counts.update(zip((each.partition for each in queries), response.counts, strict=True))
    return counts
