"""Truncation for a link reversal: find the last common record, save the tail, and truncate.

The leader proposes the truncation as a metadata command. Every replica truncates its own log when
it applies the command (`ReplicaLog.rewind`), so a leader election cannot restore the tail. If the
leader fails before the command is committed, its saved file remains, and the next leader starts
over.

If copying could not resume at the last common record, the log is truncated further back. The link
then copies those common records again. They are also saved to the file, in case the new source is
lost before they have been copied.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.commands import CutCopy
from streambus_broker.controller.link_records import LinkTruncation
from streambus_broker.errors import RefusedError
from streambus_broker.links.continuity import (
    TransactionBoundaryFinder,
    common_offset,
    find_discontinuity,
)
from streambus_broker.links.header_scan import in_ranges
from streambus_broker.log.remote_reads import is_remote, when_downloaded
from streambus_broker.log.transactions import is_marker
from streambus_broker.partitions.epoch_history import epoch_history
from streambus_broker.partitions.truncated_records import TruncatedRecords
from streambus_protocol import ErrorCode, iterate_batches

if TYPE_CHECKING:
    from streambus_broker.links.fetcher import MirrorPartition
    from streambus_broker.links.planner import Link
    from streambus_broker.partitions.interfaces import Propose
    from streambus_broker.partitions.node import Node
    from streambus_protocol import DroppedRanges, LinkData


class Truncator:
    """Rewinds a partition to the last record that both clusters share.

    Args:
        node: This broker.
        copy: The partition.
    """

    def __init__(self, node: Node, propose: Propose, copy: MirrorPartition) -> None:
        self._node = node
        self._propose = propose
        self._mirror = copy
        self._log = copy.replica.stored.log
        self._records = TruncatedRecords(node, self._log, copy.check_leader)

    async def run(self, link: Link, source: LinkData, dropped: DroppedRanges | None) -> None:
        """Save the tail, and propose the truncation. A failure leaves no partial truncation.

        Args:
            link: The link.
            source: Where the partition begins and ends in the new source.
            dropped: The records that the new source dropped at its promotion, if any.

        Raises:
            RefusedError, UncertainError: The caller must retry.
            StorageError, ProtocolError, OSError: The log cannot be read, or the file written.
        """
        node, log, epoch = self._node, self._log, self._log.leader_epoch
        self._mirror.check_leader()
        if log.stable_offset < log.next_offset:
            detail = "waiting for the last records to commit and open transactions to end"
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, detail)
        topic = node.state.topics[log.topic]
        assert topic.copy is not None
        epochs = await when_downloaded(lambda: epoch_history(self._mirror.replica.stored))
        fork = 0  # the partition was added after the promotion
        if log.partition < len(topic.copy.forks):
            fork = common_offset(epochs, log.next_offset, topic.copy.forks[log.partition])
        common, gaps = fork, dropped.ranges if dropped else ()
        if dropped:  # the records between the dropped ranges are common, too
            common = max(fork, common_offset(epochs, log.next_offset, dropped.kept_end))

        def is_lost(base_offset: int) -> bool:
            return base_offset >= common or in_ranges(gaps, base_offset)

        offset = await self._truncation_offset(fork, source)
        count, file = await self._records.save(fork, log.next_offset, "jsonl", is_lost)
        _, common_file = await self._records.save(
            max(offset, source.log_start_offset), common, "common", lambda each: not is_lost(each)
        )
        cut = LinkTruncation(
            offset, epoch + 1, common, offset < log.next_offset, count, file, common_file
        )
        await self._propose(
            CutCopy(link.name, link.record.revision, log.topic, topic.topic_id, log.partition, cut)
        )

    async def _truncation_offset(self, common: int, source: LinkData) -> int:
        log, offset = self._log, common
        if await self._has_marker(common):
            boundary = TransactionBoundaryFinder(min(common, log.stored_start_offset))
            async for batches in self._records.slices(0, common):
                for header, _ in iterate_batches(batches):
                    boundary.take(header)
            offset = boundary.offset
        if is_remote(log, offset):
            async for batches in self._records.slices(offset, offset + 1):
                for header, _ in iterate_batches(batches):
                    offset = min(offset, header.base_offset)
        elif offset < log.next_offset:
            offset, _, _ = self._node.store.end_after_truncation(log, offset)
        # Compaction may have removed a common record in favour of one that is now truncated.
        compacted = self._compacted_to() > offset
        # Retention here may have deleted records that the new source keeps.
        shorter = log.stored_start_offset > offset
        return 0 if compacted or shorter or find_discontinuity(offset, 0, source) else offset

    def _compacted_to(self) -> int:
        """Return an upper bound on the offset up to which any replica has compacted."""
        self._mirror.check_leader()
        log, leading = self._log, self._mirror.replica.leading
        assert leading is not None
        if (log.settings.compacts or log.compaction.marks) and not leading.all_have_fetched():
            return log.next_offset  # a former leader may have a mark that no other replica has
        return max(log.compaction.cleaning_to, leading.follower_compaction.clean_to)

    async def _has_marker(self, start: int) -> bool:
        found = False
        async for batches in self._records.slices(start, self._log.next_offset):
            found = found or any(is_marker(header) for header, _ in iterate_batches(batches))
        return found
