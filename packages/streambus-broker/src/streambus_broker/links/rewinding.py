"""A reversal at the leader of one partition: find the last common record, save the tail, cut.

The leader only proposes the cut. Every replica truncates its own log when it applies that command
(`ReplicaLog.rewind`), so no election brings the tail back. A leader that dies before then leaves a
spare file, and its successor begins again.

The cut lies before the last common record where the log could not be continued there. The link then
copies those common records again. They are saved, too, in case the new source is lost before that.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import TYPE_CHECKING

from streambus_broker.config.table import MIB
from streambus_broker.controller.link_commands import CutCopy
from streambus_broker.controller.link_records import Cut
from streambus_broker.errors import RefusedError
from streambus_broker.links.continuity import QuietPoint, common_offset, why_broken
from streambus_broker.log.transactions import CONTROL, committed_only, is_marker
from streambus_client import Record, record_as_json
from streambus_protocol import ErrorCode, decode_columns, iterate_batches
from streambus_storage import RealFileSystem

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from streambus_broker.doors import Doors
    from streambus_broker.links.planning import Link
    from streambus_broker.links.pulling import LedCopy
    from streambus_broker.partitions.node import Node
    from streambus_protocol import LinkData
    from streambus_storage import AppendFile

FOLDER = "cut-records"


class Rewinding:
    """Rewinds a partition to the last record that both clusters share.

    Args:
        node: This broker.
        doors: Its file system and threads.
        copy: The partition.
    """

    def __init__(self, node: Node, doors: Doors, copy: LedCopy) -> None:
        self._node = node
        self._aside = doors.aside
        self._files = doors.file_system or RealFileSystem()
        self._copy = copy
        self._home = os.path.abspath(node.config.data_dir)
        self._log = copy.replica.stored.log

    async def run(self, link: Link, source: LinkData) -> None:
        """Save the tail, and have it cut. After a failure the log is unchanged, or cut.

        Args:
            link: The link.
            source: Where the partition begins and ends in the new source.

        Raises:
            RefusedError, UncertainError: It has to be tried again.
            StorageError, ProtocolError, OSError: The log cannot be read, or the file written.
        """
        node, log, epoch = self._node, self._log, self._log.leader_epoch
        self._check_led()
        if log.stable_offset < log.next_offset:
            detail = "it waits until its last records are committed, and its transactions end"
            raise RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, detail)
        topic = node.state.topics[log.topic]
        assert topic.copy is not None
        common = 0  # the partition was added after the promotion
        if log.partition < len(topic.copy.forks):
            epochs = self._copy.replica.stored.epochs
            common = common_offset(epochs, log.next_offset, topic.copy.forks[log.partition])
        offset = await self._cut_offset(common, source)
        count, file = await self._save(common, log.next_offset, "jsonl")
        _, common_file = await self._save(max(offset, source.log_start_offset), common, "common")
        cut = Cut(offset, epoch + 1, common, offset < log.next_offset, count, file, common_file)
        await node.propose(
            CutCopy(link.name, link.record.revision, log.topic, topic.topic_id, log.partition, cut)
        )

    async def _cut_offset(self, common: int, source: LinkData) -> int:
        log, offset = self._log, common
        if await self._has_marker(common):
            quiet = QuietPoint(min(common, log.log_start_offset))
            async for batches in self._slices(0, common):
                for header, _ in iterate_batches(batches):
                    quiet.take(header)
            offset = quiet.offset
        if offset < log.next_offset:
            offset, _, _ = self._node.store.end_before(log, offset)
        # Compaction may have removed a common record in favour of a record that is cut now.
        compacted = any(mark.clean_to > offset for mark in log.compaction.marks)
        # Retention here may have deleted records that the new source keeps.
        shorter = log.log_start_offset > offset
        return 0 if compacted or shorter or why_broken(offset, 0, source) else offset

    async def _has_marker(self, start: int) -> bool:
        found = False
        async for batches in self._slices(start, self._log.next_offset):
            found = found or any(is_marker(header) for header, _ in iterate_batches(batches))
        return found

    async def _slices(self, start: int, stop: int) -> AsyncIterator[bytes]:
        """Read a part of the log; other work has its turn between the slices."""
        log, position = self._log, max(start, self._log.log_start_offset)
        while position < stop and (
            batches := self._node.store.read(log, position, MIB, stop_offset=stop)
        ):
            position = max(header.next_offset for header, _ in iterate_batches(batches))
            yield batches
            await asyncio.sleep(0)
            self._check_led()

    def _check_led(self) -> None:
        if not self._copy.is_led:
            raise RefusedError(ErrorCode.NOT_LEADER, "the partition has another leader")

    async def _save(self, start: int, stop: int, suffix: str) -> tuple[int, str]:
        """Sync the committed records between two offsets to a file; give their count and place."""
        if start >= stop:
            return 0, ""
        node, log, files = self._node, self._log, self._files
        name = f"partition-{log.partition}-offset-{start}-epoch-{log.leader_epoch}.{suffix}"
        path = os.path.join(self._home, FOLDER, log.topic, name)
        draft, count = f"{path}.part", 0
        files.make_directory(os.path.dirname(path))
        with contextlib.suppress(FileNotFoundError):
            files.unlink(draft)
        with contextlib.closing(files.create(draft)) as file:
            async for batches in self._slices(start, stop):
                kept = committed_only(log.transactions, batches, log.next_offset).batches
                count += await self._aside(self._write, file, kept)
            await self._aside(file.sync)
        if not count:
            files.unlink(draft)
            return 0, ""
        files.rename(draft, path)
        for folder in (os.path.dirname(path), os.path.join(self._home, FOLDER), self._home):
            await self._aside(files.sync_directory, folder)
        return count, f"broker {node.config.node_id}: {path}"

    def _write(self, file: AppendFile, batches: bytes) -> int:
        """Append records as `streambus consume -o jsonl` prints them; give their count."""
        log, count = self._log, 0
        for header, batch in iterate_batches(batches):
            if not header.flags & CONTROL:
                columns = decode_columns(batch)
                keys = columns.keys or [None] * header.record_count
                rows = zip(
                    columns.offsets, columns.timestamps_ms, keys, columns.values, strict=True
                )
                records = (
                    Record(log.topic, log.partition, *row, columns.headers(index))
                    for index, row in enumerate(rows)
                )
                file.append("".join(f"{record_as_json(each)}\n" for each in records).encode())
                count += header.record_count
        return count
