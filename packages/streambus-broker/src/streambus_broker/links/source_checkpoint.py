"""Takes a checkpoint in the source cluster: a state in which no transaction is partly committed.

Transaction commits are paused meanwhile. To keep round trips between the clusters out of that
pause, the source broker that receives LINK_CHECKPOINT runs these four steps on all leaders:

1. ``prepare``: check that every leader is ready, so that a failed broker delays no commit.
2. ``pause``: defer new commits, and write the transaction markers of earlier commits.
3. ``read``: report end offsets, open transactions and the offsets of transactional groups.
4. ``resume``: end the pause, then locate the batches of the open transactions.

The checkpoint is valid if no pause has expired and no leader has changed. Clocks need not be
synchronized.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.errors import RefusedError
from streambus_broker.links.header_scan import RangeCollector, scan_headers
from streambus_broker.links.local import await_all
from streambus_broker.links.offsets import committed_offsets
from streambus_broker.log.transactions import CONTROL, TRANSACTIONAL
from streambus_broker.network.peers import PeerError
from streambus_broker.partitions.append import require_leader
from streambus_protocol import (
    COORDINATION_TOPIC,
    CheckpointPartition,
    ErrorCode,
    LinkCheckpointResponse,
    LinkPauseRequest,
    LogEnd,
    TransactionStart,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.links.local import LocalCluster
    from streambus_protocol import LinkOffset

_PAUSE_S_MAX = 0.5
_EMPTY = LinkCheckpointResponse((), ())


class SourceCheckpoints:
    """Takes transaction-consistent checkpoints of this cluster's offsets for atomic links.

    The broker coordinates the checkpoints requested from it, and takes part in those that other
    brokers coordinate.

    Args:
        local: This cluster.
        coordinators: This broker's coordinators.
    """

    def __init__(self, local: LocalCluster, coordinators: CoordinatorService) -> None:
        self._local = local
        self._node = local.node
        self._coordinators = coordinators

    async def take(self, is_linked: Callable[[str], bool]) -> LinkCheckpointResponse:
        """Take a checkpoint of the topics that ``is_linked`` accepts.

        Raises:
            RefusedError: The cluster's feature level is too low, or a leader is unavailable or has
                changed.
        """
        await self._local.catch_up()
        node = self._node
        if node.state.cluster.level < (needed := Feature.ATOMIC_LINKS.level):
            detail = f"an atomic link needs a source at level {needed}: finalize its upgrade"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        topics = tuple(filter(is_linked, node.state.topics))
        if not topics:
            return _EMPTY
        leaders = self._leaders(topics)
        brokers = sorted({leader for leader, _ in leaders.values()})
        if brokers[0] < 0:
            raise _checkpoint_error("a partition is offline")
        pause_id = node.random.getrandbits(62)
        request = LinkPauseRequest(node.config.node_id, node.state.index, pause_id, "", topics, ())
        try:
            checkpoint = await self._run_steps(brokers, request)
        except PeerError as error:
            raise _checkpoint_error(str(error)) from error
        await self._local.catch_up()
        if leaders != self._leaders(filter(is_linked, node.state.topics)):
            raise _checkpoint_error("a topic or a leader has changed")
        return checkpoint

    def _leaders(self, names: Iterable[str]) -> dict[int, tuple[int, int]]:
        """The leader and its epoch by partition id, for these topics and the coordination log."""
        topics = filter(None, map(self._node.state.topics.get, (*names, COORDINATION_TOPIC)))
        return {
            each.partition_id: (each.leader, each.leader_epoch)
            for topic in topics
            for each in topic.partitions
        }

    async def _run_steps(
        self, brokers: list[int], request: LinkPauseRequest
    ) -> LinkCheckpointResponse:
        latest = dict.fromkeys(brokers, _EMPTY)

        async def send(broker_id: int, step: str) -> None:
            own = request._replace(step=step, partitions=latest[broker_id].partitions)
            latest[broker_id] = await self._local.request(broker_id, own, LinkCheckpointResponse)

        await await_all(send(each, "prepare") for each in brokers)
        try:
            await await_all(send(each, "pause") for each in brokers)
            await await_all(send(each, "read") for each in brokers)
        except PeerError, RefusedError:
            await asyncio.gather(*(send(one, "resume") for one in brokers), return_exceptions=True)
            raise
        offsets = tuple(each for response in latest.values() for each in response.offsets)
        await await_all(send(each, "resume") for each in brokers)
        partitions = tuple(each for response in latest.values() for each in response.partitions)
        return LinkCheckpointResponse(partitions, offsets)

    # --- on each leader ------------------------------------------------------------------------

    async def step(self, request: LinkPauseRequest) -> LinkCheckpointResponse:
        """Handle LINK_PAUSE: run one step of a checkpoint on this broker.

        Raises:
            RefusedError: The step failed, which invalidates the checkpoint.
        """
        commits = self._coordinators.commit_gate
        match request.step:
            case "prepare":
                self._log_ends(request.topics)
            case "pause":
                if not await commits.pause(_PAUSE_S_MAX, request.pause_id):
                    raise _checkpoint_error("transaction markers are still being written")
            case "read":
                ends = self._log_ends(request.topics)
                return LinkCheckpointResponse(ends, await self._offsets(request.topics))
            case "resume":
                if not commits.resume(request.pause_id):
                    raise _checkpoint_error(f"the brokers took longer than {_PAUSE_S_MAX} s")
                located = [
                    await self._locate_open_transactions(each) for each in request.partitions
                ]
                return LinkCheckpointResponse(tuple(located), ())
            case _:
                raise RefusedError(ErrorCode.INVALID_REQUEST, f"unknown step {request.step!r:.40}")
        return _EMPTY

    def _leader_partitions(self, name: str) -> Iterator[int]:
        topic = self._node.state.topics.get(name)
        for number, record in enumerate(topic.partitions if topic else ()):
            if record.leader == self._node.config.node_id:
                yield number

    def _log_ends(self, names: Iterable[str]) -> tuple[CheckpointPartition, ...]:
        found = []
        for topic in map(self._node.state.topic, names):
            if topic.read_only_copy is not None:
                continue  # its transactions belong to a third cluster
            for number in self._leader_partitions(topic.name):
                leading, stored = require_leader(self._node, self._node.replica(topic.name, number))
                offset = leading.high_watermark
                if offset < leading.epoch_start or not stored.has_producer_state:
                    raise _checkpoint_error(
                        f"the leader of {topic.name}[{number}] has just changed"
                    )
                end = LogEnd(offset, stored.epochs.epoch_before(offset))
                starts = tuple(map(TransactionStart._make, stored.log.transactions.open.items()))
                found.append(CheckpointPartition(topic.name, topic.topic_id, number, end, starts))
        return tuple(found)

    async def _offsets(self, names: Iterable[str]) -> tuple[LinkOffset, ...]:
        topics = map(self._node.state.topic, names)
        topic_ids = {each.partition_id: one.topic_id for one in topics for each in one.partitions}
        coordinators = [
            self._coordinators.for_partition(each)
            for each in self._leader_partitions(COORDINATION_TOPIC)
        ]
        offsets = tuple(
            offset
            for coordinator in coordinators
            for group in coordinator.shard.groups.values()
            if group.value and group.value.transactional
            for offset in committed_offsets(group, topic_ids)
        )
        await await_all(each.committed() for each in coordinators)
        return offsets

    async def _locate_open_transactions(
        self, partition: CheckpointPartition
    ) -> CheckpointPartition:
        """Find the offset ranges of the batches that belong to open transactions.

        The target cluster cannot find them itself, because copied batches have no producer ids.
        """
        starts, end = dict(partition.open_transactions), partition.end.offset
        if not starts:
            return partition
        stored = self._node.replica(partition.topic, partition.partition).stored
        first, undecided = min(starts.values()), RangeCollector()
        try:
            async for header in scan_headers(self._node, stored, first, end):
                if not header.flags & CONTROL:
                    is_open = header.base_offset >= starts.get(header.producer_id, end)
                    undecided.add(header, selected=is_open and bool(header.flags & TRANSACTIONAL))
        except StorageError as error:
            raise RefusedError(*self._node.storage.record_failure("link", error)) from error
        if max(stored.log.compaction.cleaning_to, stored.log.local_start_offset) > first:
            raise _checkpoint_error(
                f"compaction or retention has changed topic {partition.topic!r}"
            )
        return partition._replace(undecided=tuple(undecided.found))


def _checkpoint_error(why: str) -> RefusedError:
    return RefusedError(ErrorCode.OFFSET_NOT_AVAILABLE, f"no checkpoint is possible now: {why}")
