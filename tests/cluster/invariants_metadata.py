"""The invariants of every metadata change.

Looked at on every broker with every change that it carries out:

- Leader epochs and partition epochs never fall. A partition epoch rises with each change, a leader
  epoch with each change of leader and with each new registration of the leader's broker.
- A leader is in sync and registered.
- The in-sync set is part of the replicas. It does not fall below its minimum, except for a broker
  that came back with another disk: that one is in no in-sync set. The same holds for an older copy
  of its disk. A leader is proven, and a member leaves only if the minimum of proven ones remains.
- Whom a reassignment adds is not in sync by that, and is when it ends.
- Every broker has the same brokers and partitions after the same entry, so no applied entry of
  the metadata log is lost or replaced.
- A block of producer ids is taken once. The random bits of an id would hide a repeated block.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from streambus_broker.controller.brokers import BrokerRecord
    from streambus_broker.controller.records import PartitionRecord
    from streambus_broker.controller.state import ClusterState
    from tests.cluster.hosts import Host, Hosts


class MetadataChecker:
    """Checks each change of the metadata.

    Args:
        hosts: The machines.

    Attributes:
        problem: The first violation; None while all is well.
    """

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._applied: dict[int, tuple[Any, ...]] = {}
        self.problem: str | None = None

    def attach(self, host: Host) -> None:
        """Look at all that a broker carries out from now on."""
        assert host.broker is not None
        machine = host.broker.quorum.machine
        carry_out, restored, announce = machine.on_change, machine.on_restore, machine.before_apply
        state = machine.state
        brokers = dict(state.brokers)
        partitions = _partitions(state)

        def changed(changes: Any, deleted: list[Any]) -> None:
            is_older = any("an older copy" in each for each in changes.warnings)
            older = {each.broker_id for each in changes.brokers if is_older}
            if any(not self._hosts.hosts[each].lost_data for each in older):
                self.problem = self.problem or f"broker {older} is taken for an older copy"
            for number, record in _partitions(state).items():
                problem = evaluate(partitions.get(number), record, brokers, state.brokers, older)
                if problem is not None and self.problem is None:
                    self.problem = f"broker {host.node_id} went by {record}: {problem}"
            if changes.next_producer_id is not None and state.next_producer_id <= changes.result:
                self.problem = self.problem or f"producer ids from {changes.result} are still free"
            remember()
            carry_out(changes, deleted)

        def remember() -> None:
            brokers.clear()
            brokers.update(state.brokers)
            partitions.clear()
            partitions.update(_partitions(state))

        def applying(index: int) -> None:
            found = (dict(state.brokers), dict(partitions))
            if self._applied.setdefault(index, found) != found and self.problem is None:
                self.problem = f"broker {host.node_id} has other metadata before entry {index}"
            announce(index)

        def begun_again() -> None:
            remember()
            restored()

        machine.on_change, machine.on_restore, machine.before_apply = changed, begun_again, applying


def _partitions(state: ClusterState) -> dict[int, PartitionRecord]:
    return {
        record.partition_id: record for topic in state.topics.values()
        for record in topic.partitions
    }  # fmt: skip


def evaluate(
    before: PartitionRecord | None,
    after: PartitionRecord,
    brokers_before: Mapping[int, BrokerRecord],
    brokers: Mapping[int, BrokerRecord],
    older: Collection[int] = (),
) -> str | None:
    """Check one partition change; the brokers in ``older`` restarted with stale disks."""
    leader = brokers.get(after.leader)
    if not set(after.in_sync) <= set(after.replicas):
        return "who is in sync is no replica"
    if leader is not None and (leader.fenced or after.leader not in after.proven):
        return "its leader is not registered, or not in sync"
    if before is None:
        return None
    former = brokers_before.get(after.leader)
    anew = leader is not None and former is not None and leader.epoch != former.epoch
    if after.leader_epoch < before.leader_epoch + (after.leader != before.leader or anew):
        return f"the leader epoch was {before.leader_epoch}, of broker {before.leader}"
    if after.partition_epoch < before.partition_epoch + (after != before):
        return f"the partition epoch was {before.partition_epoch}"
    done = set(before.adding) & set(after.replicas) - set(after.adding)
    new = set(after.adding) - set(before.adding) - set(before.in_sync)
    if not done <= set(after.in_sync) or new & set(after.in_sync):
        return f"those that were to be added were {before.adding}"
    return _check_in_sync(before, after, brokers_before, brokers, older)


def _check_in_sync(
    before: PartitionRecord,
    after: PartitionRecord,
    brokers_before: Mapping[int, BrokerRecord],
    brokers: Mapping[int, BrokerRecord],
    older: Collection[int],
) -> str | None:
    lost = set(older) | {
        each for each in before.replicas
        if each in brokers and each in brokers_before
        and brokers[each].storage_id != brokers_before[each].storage_id
    }  # fmt: skip
    if lost & set(after.in_sync):
        return f"brokers {lost} came back with other disks"
    count = len(after.replicas) - max(len(after.adding), len(after.removing))
    sound = set(before.in_sync) - lost
    left = after.in_sync if sound <= set(after.in_sync) else after.proven
    if len(left) < min(count // 2 + 1, len(sound)):
        return f"in sync were {before.in_sync}"
    return None
