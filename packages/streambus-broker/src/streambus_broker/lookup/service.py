"""The key indexes of a broker: the job that builds them, and the search for a key.

The job polls the logs, so appends do not know of it. A lookup indexes a short backlog itself, and
leaves a longer one to the job. A failure of the index's tree is never a failure of the broker's
storage: the job retries, and replaces a damaged tree with an empty one.
"""

from __future__ import annotations

import asyncio
import errno
from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.jobs import on_grid, wait_and_clear
from streambus_broker.lookup.partition import (
    STEP_RECORDS,
    IndexCounters,
    PartitionIndex,
    is_indexed,
)
from streambus_broker.lookup.records import ABSENT, RecordReader
from streambus_broker.lookup.tree import IndexTree
from streambus_broker.network.calls import TimeSlice
from streambus_protocol import BrokerCondition, ErrorCode, PartitionName
from streambus_storage import (
    ClosedError,
    CorruptionError,
    FormatVersionError,
    StorageError,
    TreeFailedError,
    WriteStallError,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.data_directory import DataDirectory
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.telemetry.logs import Logger
    from streambus_protocol import FoundRecord

_IDLE_S, _ACTIVE_S = 0.25, 0.05
"""The pause between two rounds of the job, without and with new records."""
_STALL_S = 0.005
_RETRY_S_MAX = 5.0
_CHECK_S = 1.0
_FILE_CHECK_S = 0.001
_TURN_STEPS = 64
"""The steps that one partition gets before the next one has its turn."""
BEHIND_S = 15.0
_DAMAGE = CorruptionError, FormatVersionError, TreeFailedError


class LookupService:
    """Keeps the indexes of this broker's replicas current, and finds keys in them.

    Attributes:
        tree: Stores the indexes.
        counters: The indexer's totals.
    """

    def __init__(self, node: Node, directory: DataDirectory, logger: Logger) -> None:
        self.tree = IndexTree(directory)
        self.counters = IndexCounters()
        self._node = node
        self._logger = logger
        self._reader = RecordReader(node.store)
        self._indexes: dict[int, PartitionIndex] = {}
        self._wanted: list[Replica] = []
        self._wakeup = asyncio.Event()
        self._is_changed = True
        self._is_damaged = False
        self._problem: str | None = None
        self._check_s = 0.0

    def on_metadata(self) -> None:
        """Note that the set of indexed replicas may have changed."""
        self._is_changed = True
        self._wakeup.set()

    # --- lookups -------------------------------------------------------------------------------

    def ready_index(self, replica: Replica, offset: int) -> PartitionIndex:
        """A leader's index, once it has all records below an offset.

        Raises:
            RefusedError: It does not have them yet, or the log cannot be read.
        """
        log = replica.stored.log
        # Compaction may have removed a record in favour of one beyond the offset.
        offset = max(offset, log.compaction.cleaning_to)
        try:
            index = self._index_of(replica)
            if index.position.offset < offset and index.is_behind and index.lag <= STEP_RECORDS:
                self._step(index)
        except StorageError as error:
            raise self._refusal(replica, error) from error
        position = index.position
        if offset <= position.offset and position.watermark <= log.high_watermark:
            return index
        if index.is_behind:
            self._wakeup.set()
        raise _not_ready(replica, self._problem or _delay_of(index, offset))

    def find(self, index: PartitionIndex, key: bytes) -> FoundRecord:
        """A key's latest record, by an index that `ready_index` has just returned.

        Raises:
            RefusedError: The index or the log cannot be read.
        """
        log = index.log
        try:
            place = self.tree.find(log.prefix, key)
        except StorageError as error:
            raise self._refusal(index.replica, error) from error
        if place is None or place[0] < log.earliest_offset:
            return ABSENT
        try:
            record = self._reader.read(index, key, *place)
        except StorageError as error:
            raise RefusedError(*self._node.storage.record_failure("read", error)) from error
        if record is not None or place[0] < log.compaction.cleaning_to:
            return record or ABSENT
        # A repair has removed the record, so an earlier one may now be the latest.
        try:
            self._rebuild(index)
        except StorageError as error:
            raise self._refusal(index.replica, error) from error
        raise _not_ready(index.replica, "it names a record that the log has lost")

    def _refusal(self, replica: Replica, error: StorageError) -> RefusedError:
        if not isinstance(error, WriteStallError | ClosedError):
            self._fail(error)
        return _not_ready(replica, self._problem or str(error))

    # --- one partition -------------------------------------------------------------------------

    def _index_of(self, replica: Replica) -> PartitionIndex:
        index = self._indexes.get(replica.partition_id)
        if index is not None and index.replica is replica and index.is_valid():
            return index
        if index is not None and index.log.setbacks != index.setbacks:
            self._rebuild(index)
        index = PartitionIndex(self._node.state, self.tree, replica, self.counters)
        self._indexes[replica.partition_id] = index
        return index

    def _rebuild(self, index: PartitionIndex) -> None:
        self.tree.drop(index.log.partition_id)
        del self._indexes[index.log.partition_id]
        self.counters.rebuilds += 1

    def _step(self, index: PartitionIndex) -> None:
        """Index some records; raises `RefusedError` for the log, `StorageError` for the index."""
        node = self._node
        try:
            index.read()
        except StorageError as error:
            raise RefusedError(*node.storage.record_failure("read", error)) from error
        node.disk.admit(index.log.topic, 0, is_copy=True)  # leave the disk's reserve to the logs
        index.write()

    def _is_wanted(self, replica: Replica) -> bool:
        node = self._node
        key = replica.partition_id
        return node.replicas.get(key) is replica and is_indexed(replica.stored.log)

    # --- the job -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Index the replicas' records until the broker stops."""
        retry_s = _IDLE_S
        while True:
            try:
                pause_s = await self._round()
            except StorageError as error:
                self._fail(error)
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, _RETRY_S_MAX)
                continue
            if not self._is_damaged:
                self._problem = None
            retry_s = _IDLE_S
            if self._wanted or self._is_changed:
                await wait_and_clear(self._wakeup, on_grid(pause_s))
            else:
                self._wakeup.clear()
                await self._wakeup.wait()

    async def _round(self) -> float:
        """Give each replica a turn; return the pause before the next round."""
        node = self._node
        if not (node.is_caught_up and node.backlog.done.is_set()):
            return _IDLE_S  # the replicas and their settings are not final
        await self._prepare_tree()
        time_slice = TimeSlice(node.server, node.steady_s)
        pause_s = _IDLE_S
        for replica in self._wanted:
            pause_s = min(pause_s, await self._turn(replica, time_slice))
            await time_slice.yield_if_expired()
        if self._wanted and (self._problem or node.loop.time() >= self._check_s):
            self._check_s = node.loop.time() + _CHECK_S
            self._check_tree()
            await self._expire()
        return pause_s

    async def _prepare_tree(self) -> None:
        """Open, replace or delete the tree, and delete the indexes that are no longer needed."""
        node = self._node
        if self._is_changed:
            self._wanted = [each for each in node.replicas.values() if is_indexed(each.stored.log)]
        if self._is_damaged or not self._wanted:
            self.counters.rebuilds += len(self._indexes) if self._is_damaged else 0
            self._indexes.clear()
            self._reader.clear()
            self._is_changed = False
            self._is_damaged = True  # until the files are gone
            await node.run_in_thread(self.tree.discard, self.tree.detach())
            self._is_damaged = False
        if self._wanted and self.tree.opened is None:
            await node.run_in_thread(self.tree.open)
        elif self._is_changed and self._wanted:
            wanted_ids = {each.partition_id for each in self._wanted}
            with suppress(WriteStallError):  # the next round continues
                for partition_id in {*self.tree.partition_ids(), *self._indexes} - wanted_ids:
                    self.tree.drop(partition_id)
                    self._indexes.pop(partition_id, None)
                self._is_changed = False

    async def _turn(self, replica: Replica, time_slice: TimeSlice) -> float:
        """Index a replica's next records; return how long it can wait for another turn."""
        node = self._node
        for step in range(_TURN_STEPS):
            if not self._is_wanted(replica) or replica.partition_id in node.repaired.ids:
                return _IDLE_S
            try:
                index = self._index_of(replica)
                if index.position.offset >= index.goal:
                    if step or not index.is_behind:
                        return _ACTIVE_S if step else _IDLE_S
                    index.goal = index.log.stable_offset
                    index.goal_s = node.loop.time()
                if not index.is_behind:  # the transactions are being replayed
                    return _IDLE_S
                self._step(index)
            except WriteStallError:
                self._check_tree()
                await asyncio.sleep(_STALL_S)
            except RefusedError:  # the scrubber repairs the log, and health reports it
                return _IDLE_S
            await time_slice.end_step()
        return 0.0

    def _check_tree(self) -> None:
        """Raise the error of a failed merge, or of a deleted file."""
        tree = self.tree.tree
        if path := tree.missing_file(seconds_max=_FILE_CHECK_S):
            raise CorruptionError(path, 0, "the file was deleted or replaced")
        if error := tree.background_error:
            raise error

    async def _expire(self) -> None:
        """Let merges discard the entries of deleted records.

        A power cut can undo a log's deletion. So the new start is stored durably first, and such an
        index is then found to be invalid.
        """
        starts = {}
        for index in list(self._indexes.values()):
            if index.expired_to < index.log.earliest_offset and index.is_valid():
                try:
                    index.write_start()
                except WriteStallError:
                    break
                starts[index] = index.position.start_offset
        if starts:
            await self._node.run_in_thread(self.tree.tree.sync)
        for index, offset in starts.items():
            if self._indexes.get(index.log.partition_id) is index:
                index.expired_to = offset
                self.tree.expire(index.log.prefix, offset)

    def _fail(self, error: StorageError) -> None:
        is_damage = isinstance(error, _DAMAGE) or getattr(error, "errno", None) == errno.EIO
        if self._problem is None or (is_damage and not self._is_damaged):
            event = "the key index is damaged, and will be rebuilt" if is_damage else "cannot index"
            self._logger.warning("index", event, category="storage", error=str(error), sparse=True)
        self._problem = str(error)
        self._is_damaged |= is_damage
        self._wakeup.set()

    # --- monitoring ----------------------------------------------------------------------------

    def indexes(self) -> list[PartitionIndex]:
        """The loaded indexes of this broker's replicas."""
        return [each for each in self._indexes.values() if self._is_wanted(each.replica)]

    def conditions(self) -> Iterator[BrokerCondition]:
        """This broker's findings for the cluster's health."""
        if self._problem is not None:
            yield BrokerCondition("index_failing", self._problem, (), -1)
        late_s = self._node.loop.time() - BEHIND_S
        behind = []
        misplaced = []
        for index in self.indexes():
            name = PartitionName(index.log.topic, index.log.partition)
            if index.position.offset < index.goal and index.goal_s < late_s and not self._problem:
                behind.append(name)
            if index.has_misplaced_keys and index.log.leads:
                misplaced.append(name)
        for code, names in ("index_behind", behind), ("keys_misplaced", misplaced):
            if names:
                yield BrokerCondition(code, "", tuple(names), -1)


def _not_ready(replica: Replica, reason: str) -> RefusedError:
    detail = f"the key index of {replica.topic}[{replica.partition}] is not ready: {reason}"
    return RefusedError(ErrorCode.INDEX_NOT_READY, detail)


def _delay_of(index: PartitionIndex, offset: int) -> str:
    """Explain why an index has not reached an offset."""
    for transaction_id, first_offset in index.log.transactions.open.items():
        if first_offset < offset:
            return f"transaction {transaction_id} has been open since offset {first_offset}"
    if index.is_behind:
        return f"it has reached offset {index.position.offset} of {offset}"
    return "the latest records are not replicated yet"
