"""After an unclean election, a follower saves the records that its new leader lacks.

The replica stops fetching while it writes the file. Then it fetches again, and truncates.
A winner that does not continue the remote log (`remote_end`) saves its records before it leads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.truncations import first_lost_offset
from streambus_broker.partitions.follower import Truncate, TruncateFully
from streambus_protocol import COORDINATION_TOPIC, ProtocolError
from streambus_storage import StorageError

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Coroutine

    from streambus_broker.controller.records import RemoteLog
    from streambus_broker.partitions.follower import Action
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica


class LostRecordSaver:
    """Saves records lost in an unclean election to files before local replicas truncate them.

    Args:
        node: This broker.

    Attributes:
        tasks: The tasks that write a file, by partition id.
    """

    def __init__(self, node: Node) -> None:
        self.tasks: dict[int, asyncio.Task[None]] = {}
        self._node = node
        self._saved: dict[int, tuple[int, int, int]] = {}  # last epoch, start and stop offset

    def maybe_save(self, replica: Replica, action: Action) -> bool:
        """Start saving the records that ``action`` will delete because of an unclean election.

        Returns False if there are no such records.
        """
        node, partition_id = self._node, replica.partition_id
        if partition_id not in node.state.truncations or replica.topic == COORDINATION_TOPIC:
            return False
        epochs, stop = replica.stored.epochs, replica.stored.log.next_offset
        start = first_lost_offset(node.state.truncations, partition_id, epochs.latest)
        if start is None:
            return False
        if isinstance(action, Truncate):
            start = epochs.truncation_offset(action.leader_end, stop)
        elif not isinstance(action, TruncateFully) and partition_id not in node.repaired.ids:
            return False
        if start >= stop or self._saved.get(partition_id) == (epochs.latest, start, stop):
            return False
        self._saved[partition_id] = (epochs.latest, start, stop)
        self._start(partition_id, self._save(replica, start, stop))
        return True

    def restart_log(self, replica: Replica) -> None:
        """Start moving an elected replica's log to the remote end; it leads afterwards."""
        if replica.partition_id not in self.tasks and (remote := replica.stored.log.remote):
            self._start(replica.partition_id, self._restart(replica, remote))

    def _start(self, partition_id: int, work: Coroutine[None, None, None]) -> None:
        node = self._node

        def resume(task: asyncio.Task[None]) -> None:
            del self.tasks[partition_id]
            if not task.cancelled() and (replica := node.replicas.get(partition_id)):
                task.result()
                node.fetchers.follow(replica)
                if not node.rewind_failed:  # otherwise housekeeping retries
                    node.apply_role(replica)

        self.tasks[partition_id] = node.loop.create_task(work)
        self.tasks[partition_id].add_done_callback(resume)

    async def _restart(self, replica: Replica, remote: RemoteLog) -> None:
        node, stored, log = self._node, replica.stored, replica.stored.log
        record, end = replica.record, remote.end_offset
        lost = first_lost_offset(node.state.truncations, log.partition_id, stored.epochs.latest)
        if lost is not None:
            await self._save(replica, lost, log.next_offset)
        is_current = node.replicas.get(log.partition_id) is replica and replica.record == record
        if not is_current or log.remote != remote or record.leader != node.config.node_id:
            return
        node.cluster_logger.warning(
            "lead", "the new leader restarts its log at the end of the remote records",
            category="cluster", topic=replica.topic, partition=replica.partition,
            before=log.next_offset, after=end,
        )  # fmt: skip
        try:
            stored.truncate_fully(end)
        except StorageError as error:
            node.storage.record_failure("rewind", error)
            node.rewind_failed = True

    async def _save(self, replica: Replica, start: int, stop: int) -> None:
        from streambus_broker.partitions.truncated_records import (
            TruncatedRecords,  # it imports the client
        )

        node = self._node
        start = max(start, replica.stored.log.local_start_offset)  # remote records are never lost
        try:
            count, file = await TruncatedRecords(node, replica.stored.log).save(
                start, stop, "jsonl"
            )
        except (StorageError, ProtocolError, OSError) as error:
            # The operator has accepted the loss, and the partition needs this replica.
            node.cluster_logger.error(
                "truncate", "cannot save the records lost in an unclean election",
                category="cluster", topic=replica.topic, partition=replica.partition,
                error=str(error),
            )  # fmt: skip
        else:
            if count:
                node.cluster_logger.warning(
                    "truncate", "records lost in an unclean election were saved to a file",
                    category="cluster", topic=replica.topic, partition=replica.partition,
                    records=count, file=file,
                )  # fmt: skip
