"""Process 0's part in changing the number of processes: it moves replicas and retires brokers.

Each step is derived from the current metadata, so an interrupted change resumes where it stopped.
The steps are ordinary reassignments and replacements: a replica is dropped only once its copy is
in sync.
"""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.config.processes import FOLDER, process_node_id
from streambus_broker.controller import commands as c
from streambus_broker.controller import state_machine
from streambus_broker.controller.brokers import NO_BROKER
from streambus_broker.controller.reassignment import target_replicas
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.processes.channel import Growth, GrowthCheck
from streambus_broker.processes.layout import START_EMPTY
from streambus_broker.processes.spreading import spread
from streambus_broker.status.absent_processes import has_only_copies

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.balancer import PartitionKey
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum

_CATCH_UP_S = 2.0
_MOVES_MAX = 64
_NO_CLUSTER = "waiting for the cluster's controller"


def _blocked(reason: str) -> GrowthCheck:
    return GrowthCheck(Growth.BLOCKED, reason)


class Resizer:
    """Answers the supervisor's questions about the cluster, and proposes the changes."""

    def __init__(self, node: Node, quorum: MetadataQuorum) -> None:
        self._node = node
        self._quorum = quorum

    def _id(self, index: int) -> int:
        return process_node_id(self._node.config.node_id, index)

    async def _is_current(self) -> bool:
        return self._node.registration is not None and await self._quorum.catch_up(_CATCH_UP_S)

    async def check_growth(self, indexes: list[int], is_new_directory: bool) -> GrowthCheck:
        """Decide whether these new processes may join.

        A host whose whole data directory is new replaces a lost disk, as a single broker would.
        """
        if not await self._is_current():
            return GrowthCheck(Growth.UNKNOWN)
        state = self._node.state
        me = state.broker(self._id(0))
        if state.cluster.level < Feature.FAILURE_DOMAINS.level:
            # Until then an older release could be started, which knows only process 0.
            return _blocked("more processes start after `streambus cluster upgrade --finalize`")
        if me.host_id is None:
            return GrowthCheck(Growth.UNKNOWN)
        if me.replaced_by != NO_BROKER:
            return _blocked("this broker is being replaced")
        for index in indexes:
            if (other := state.brokers.get(self._id(index))) is None:
                if me.maintenance:  # a new broker would get leaderships and replicas
                    return _blocked("more processes start when this host's maintenance ends")
                continue
            # An empty process would leave the in-sync sets, and the restored folder stay out.
            if not is_new_directory and has_only_copies(state, other.broker_id):
                return _blocked(
                    f"{FOLDER}/{index} is missing or empty, and no other host has all its records:"
                    " mount or restore the folder, and restart the service; to give the records up,"
                    f" create the file {FOLDER}/{index}/{START_EMPTY}"
                )
            if other.host_id != me.host_id:
                return _blocked(
                    f"node id {other.broker_id} belongs to another host; remove that broker"
                )
        return GrowthCheck(Growth.READY)

    def is_removed(self, index: int) -> bool:
        """Whether the cluster has removed a process, which it does only to one without replicas."""
        state = self._node.state
        return self._id(index) in state.removed and self._id(index) not in state.brokers

    async def step(self, indexes: list[int], sizes: Mapping[PartitionKey, int]) -> str:
        """Take a step towards running only these processes; return the remaining work, or ""."""
        if not await self._is_current():
            return _NO_CLUSTER
        state, kept = self._node.state, list(map(self._id, indexes))
        for each in kept:
            record = state.brokers.get(each)
            if record is not None and record.replaced_by == kept[0]:  # the count was raised again
                return await self._propose(c.CancelReplace(each), f"keeping broker {each}")
            if record is None or not (record.is_isr_eligible and record.accepts_replicas):
                return f"waiting for broker {each} to register and accept replicas"
        retiring = [
            each
            for each, record in state.brokers.items()
            if state.owner(each) == kept[0] and each not in kept
            if record.fenced or record.host_id == self._node.config.host_id
        ]
        if left := await self._move_replicas(kept, retiring, sizes):
            return left
        for each in retiring:
            if state.brokers[each].replaced_by == NO_BROKER:
                return await self._propose(c.ReplaceBroker(each, kept[0]), "removing brokers")
        return "removing brokers" if retiring else ""

    async def _move_replicas(
        self, kept: list[int], retiring: list[int], sizes: Mapping[PartitionKey, int]
    ) -> str:
        state, local = self._node.state, {*kept, *retiring}
        records = {
            (topic.name, number): record
            for topic in state.topics.values()
            for number, record in enumerate(topic.partitions)
            if local.intersection(record.replicas)
        }
        plan = spread({key: target_replicas(e) for key, e in records.items()}, kept, retiring)
        copying = [key for key, each in records.items() if local.intersection(each.adding)]
        left = f"replicas left to move: {len({*plan, *copying})}" if plan or copying else ""
        # A moving replica is on the disk twice, and producers need space too.
        room_bytes = shutil.disk_usage(self._node.config.data_dir).free // 2
        room_bytes -= sum(sizes.get(key, 0) for key in copying)
        moves: list[tuple[str, int, tuple[int, ...]]] = []
        obstacle = ""
        for key, target in plan.items():
            if len(moves) + len(copying) >= _MOVES_MAX:
                break
            if problem := self._move_obstacle(key, target, room_bytes - sizes.get(key, 0)):
                obstacle = f"; {key[0]}[{key[1]}]: {problem}"
            else:
                room_bytes -= sizes.get(key, 0)
                moves.append((*key, target))
        if moves:
            return await self._propose(c.Reassign(tuple(moves)), left)
        return left if copying else left + obstacle

    def _move_obstacle(self, key: PartitionKey, target: tuple[int, ...], spare_bytes: int) -> str:
        record = self._node.state.partition(*key)
        if record.adding or record.removing:
            return "another reassignment is in progress"
        if record.leader == NO_BROKER:
            return "it has no leader"
        if spare_bytes < 0:
            return "its copy needs more than half of the free disk space"
        try:
            state_machine.plan(self._node.state, c.Reassign(((*key, target),)))
        except RefusedError as error:
            return error.detail
        return ""

    async def _propose(self, command: c.Command, progress: str) -> str:
        try:
            await self._quorum.propose(command)
        except (RefusedError, UncertainError) as error:
            return f"{progress}: {error}"
        return progress
