"""Looks up the ends of partitions for which fetches do not tell them, for ``health``. Pure.

A paused partition is not fetched. A fetch of committed records reports only the last stable offset,
so a partition behind an open transaction looks the same as one that is read to its end.

Rules:
    1. A paused partition is checked repeatedly. Another is checked once after each fetch result
       that leaves it idle at its end. A fetch session reports every change of the log's end, so a
       partition without changes costs nothing.
    2. A check takes the place of one fetch on the leader's connection, so no call waits for it. It
       must not slow down reading: a broker that delivers records is checked rarely, and one whose
       responses are collected late is not checked.
    3. A check asks for the high watermark. If that is beyond the fetched end, a second request asks
       for the last stable offset. Only if this later value is lower, a transaction is open. So a
       new record, or a lagging follower, is not mistaken for a transaction.
    4. A failed check is not reported: the next fetch meets the same failure.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_protocol import LATEST, ListOffsetsRequest, NamedTuple, OffsetQuery

if TYPE_CHECKING:
    from streambus_client._consumer.partition_reader import PartitionReader
    from streambus_client._network.metadata import ClusterView
    from streambus_protocol import ListOffsetsResponse

INTERVAL_S = 1.0
BUSY_INTERVAL_S = 10.0
"""The time between two checks at a broker whose last response had records."""


class EndCheck(NamedTuple):
    """One request to one leader.

    Attributes:
        readers: the partitions, each with its `PartitionReader.generation` at the request.
        committed: whether it asks for the last stable offsets instead of the high watermarks.
    """

    readers: dict[PartitionReader, int]
    committed: bool

    def request(self) -> ListOffsetsRequest:
        """The message to send."""
        queries = tuple(OffsetQuery(*reader.where, LATEST) for reader in self.readers)
        return ListOffsetsRequest(queries, self.committed)


class EndChecks:
    """Plans the checks of one consumer, and stores their results in its readers.

    Args:
        cluster: names the leaders.
        committed: whether the consumer reads only committed records.

    Attributes:
        watched: the partitions that may need a check, each with its fetch offset when last seen.
        due: the next check of each broker.
        select_at: when `select` is due, in seconds.
    """

    def __init__(self, cluster: ClusterView, *, committed: bool) -> None:
        self.watched: dict[PartitionReader, int] = {}
        self.due: dict[int, EndCheck] = {}
        self.select_at = 0.0
        self._cluster = cluster
        self._committed = committed
        self._checked_at: dict[int, float] = {}
        self._intervals_s: dict[int, float] = {}

    def on_fetched(self, node: int, now: float, *, has_records: bool, is_late: bool) -> None:
        """Note a broker's fetch response, which decides how often it may be checked."""
        self._checked_at.setdefault(node, now)
        if is_late:
            self._intervals_s[node] = math.inf
        else:
            self._intervals_s[node] = BUSY_INTERVAL_S if has_records else 0.0

    def select(self, now: float) -> None:
        """Choose the partitions to check."""
        self.select_at = now + INTERVAL_S
        due = {node: check for node, check in self.due.items() if check.committed}
        for reader, seen_offset in list(self.watched.items()):
            is_at_end = self._committed and reader.fetch_offset >= reader.high_watermark
            node = self._cluster.leader(reader.where)
            if not (reader.paused or is_at_end):
                del self.watched[reader]
            elif not reader.paused and seen_offset != reader.fetch_offset:
                self.watched[reader] = reader.fetch_offset
            elif node is not None:
                check = due.setdefault(node, EndCheck({}, committed=False))
                if not check.committed:
                    check.readers[reader] = reader.generation
        self.due = due

    def take(self, node: int, now: float, *, is_fetching: bool) -> EndCheck | None:
        """Return a broker's due check, unless its fetches must not be delayed now."""
        allowed_at = self._checked_at.get(node, now) + self._intervals_s.get(node, math.inf)
        if is_fetching and now < allowed_at:
            return None
        self._checked_at[node] = now
        check = self.due.pop(node)
        if not check.committed:
            for reader in check.readers:
                self.watched.pop(reader, None)
        return check

    def on_response(self, node: int, check: EndCheck, response: ListOffsetsResponse) -> None:
        """Store the offsets, and plan the second request if one is needed."""
        suspects = {}
        for (reader, generation), found in zip(
            check.readers.items(), response.partitions, strict=False
        ):
            if found.error or reader.generation != generation:
                continue
            if check.committed:
                reader.blocked_at = found.offset if found.offset < reader.log_end else -1
                continue
            reader.log_end = found.offset
            if reader.paused:
                self.watched[reader] = reader.fetch_offset
            elif found.offset > reader.high_watermark != reader.blocked_at:
                suspects[reader] = generation
        if suspects:
            self.due[node] = EndCheck(suspects, committed=True)
