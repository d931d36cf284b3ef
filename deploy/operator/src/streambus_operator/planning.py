"""Chooses the next step towards a cluster's desired state. Pure.

A pod is known by the node id of its first process. The rules treat all of its processes as one
broker, because they share a volume and stop together.

Rules, the most urgent first:

1. The StatefulSet keeps a broker's pod for as long as the broker is a member of the cluster.
2. A lost volume is replaced if other brokers hold all of its records and a majority of the votes.
3. An outdated pod that is down is replaced at once, unless the new template is suspect itself.
   This allows a rollback from a bad image.
4. Surplus brokers are drained one at a time, the last one first. A drained broker's volume is
   deleted only after the cluster has removed the broker.
5. A serving pod is restarted only while every replica is in sync. "Ready" is not enough
   (strimzi#3749, partitions offline during a roll-out). The controller restarts last.
6. Replicas are rebalanced once after the number of brokers has changed.
7. A pod changes its number of processes by itself. The cluster is ready once every pod has done so.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from streambus_broker.config.features import Feature
from streambus_broker.config.processes import split_node_id
from streambus_operator.resources import ACCEPT_LOSS, BLOCKED, LOST, READY

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client import ClusterDescription, ClusterMember, PartitionInfo

_SERVING = ("alive", "maintenance")


def _pod_of(node_id: int) -> int:
    return split_node_id(node_id)[0]


class Pod(NamedTuple):
    """A broker's pod that is not being deleted.

    Attributes:
        running: Whether the container is running: scheduled, with its image, and not crashing.
        ready: Whether the pod passes its probes.
        outdated: Whether the pod was created from an earlier template of the StatefulSet.
    """

    running: bool
    ready: bool
    outdated: bool


class Claim(NamedTuple):
    """A broker's PersistentVolumeClaim.

    Attributes:
        lost: Kubernetes or an administrator has marked the volume as lost.
        loss_accepted: An administrator accepts that the volume may hold the last copy of some
            records.
        draining: The operator has begun to remove the broker from this cluster.
    """

    lost: bool = False
    loss_accepted: bool = False
    draining: bool = False


@dataclass(frozen=True)
class Observed:
    """A cluster, as Kubernetes and its controller describe it.

    Attributes:
        wanted: Number of brokers in the resource.
        size: Number of pods that the StatefulSet asks for.
        balanced_for: Number of brokers at the last rebalance.
        pods: The pods, by node id.
        claims: The claims, by node id.
        cluster: The controller's response; None if there was none.
        silence: The error, if the controller did not respond.
        partitions: All partitions, by "topic[number]". Read only if `needs_partitions`.
        processes: Number of processes for each pod in the resource; None if it is not set.
    """

    wanted: int
    size: int
    balanced_for: int
    pods: Mapping[int, Pod]
    claims: Mapping[int, Claim]
    cluster: ClusterDescription | None
    silence: str = ""
    partitions: Mapping[str, PartitionInfo] | None = None
    processes: int | None = None

    @property
    def members(self) -> dict[int, ClusterMember]:
        """The members of the cluster, by node id."""
        return {each.node_id: each for each in self.cluster.members} if self.cluster else {}

    @property
    def brokers(self) -> dict[int, list[ClusterMember]]:
        """The members of the cluster, by pod."""
        found: dict[int, list[ClusterMember]] = {}
        for node_id, member in sorted(self.members.items()):
            found.setdefault(_pod_of(node_id), []).append(member)
        return found

    def successor_of(self, number: int) -> int | None:
        """Node id of the member of another pod that is replacing a pod's processes, if any."""
        named = (each.replaced_by for each in self.brokers[number])
        return next((each for each in named if each >= 0 and _pod_of(each) != number), None)

    def is_serving(self, number: int) -> bool:
        """Whether any process of a pod can take writes."""
        return number in map(_pod_of, self.serving)

    @property
    def serving(self) -> set[int]:
        """Node ids of the members that can take writes."""
        return {number for number, each in self.members.items() if each.state in _SERVING}

    @property
    def surplus(self) -> list[int]:
        """The pods that have members to remove. Members from outside the StatefulSet stay."""
        last = max([self.size, *self.claims])
        return [number for number in self.brokers if self.wanted < number <= last]

    @property
    def needs_partitions(self) -> bool:
        """Whether the next step depends on where the replicas are."""
        not_started = self.surplus and self.successor_of(max(self.surplus)) is None
        return bool(not_started) or any(claim.lost for claim in self.claims.values())


class Action(Enum):
    """A change that `clusters` carries out."""

    NONE = auto()
    RESIZE = auto()
    DISCARD_VOLUME = auto()
    DELETE_POD = auto()
    EVICT_POD = auto()
    DRAIN = auto()
    CANCEL_DRAIN = auto()
    UNMARK_CLAIM = auto()
    REBALANCE = auto()


class Step(NamedTuple):
    """The operator's next action.

    Attributes:
        reason: One word for the resource's status.
        message: A sentence for the resource's status.
        action: The change.
        broker: Node id of the broker concerned; for RESIZE, of the last broker.
        successor: For DRAIN, node id of the broker that takes the replicas.
        host_id: For DRAIN and CANCEL_DRAIN, the host of a pod with several processes.
    """

    reason: str
    message: str
    action: Action = Action.NONE
    broker: int = 0
    successor: int = 0
    host_id: str | None = None


def next_step(seen: Observed) -> Step:
    """Apply the rules of this module. A blocked rule does not hold up the rules after it."""
    rules = (
        _resize,
        _replace_volume,
        _revive,
        _finish_drain,
        _drain,
        _report_loss,
        _report_unset_processes,
        _wait,
        _restart,
        _rebalance,
        _wait_for_processes,
    )
    blocked = None
    for rule in rules:
        step = rule(seen)
        if step is None:
            continue
        if step.reason != BLOCKED:
            return (blocked or step) if step.action is Action.NONE else step
        blocked = blocked or step
    return blocked or Step(READY, "all replicas are in sync")


def _resize(seen: Observed) -> Step | None:
    needed = seen.surplus if seen.cluster else [seen.size]
    size = max([seen.wanted, *needed])
    if size == seen.size:
        return None
    return Step("Resizing", f"going from {seen.size} to {size} pods", Action.RESIZE, size)


def _replace_volume(seen: Observed) -> Step | None:
    blocked = None
    for number, claim in sorted(seen.claims.items()):
        if not claim.lost:
            continue
        risk = _risk_of_discarding(seen, number)
        if risk is None:
            message = f"broker {number} gets an empty volume"
            return Step("ReplacingVolume", message, Action.DISCARD_VOLUME, number)
        blocked = Step(BLOCKED, f"the volume of broker {number} is kept: {risk}")
    return blocked


def _risk_of_discarding(seen: Observed, number: int) -> str | None:
    if seen.cluster is None or seen.partitions is None:
        return f"the cluster does not respond ({seen.silence})"
    # The controller notices a stopped broker late, and a discarded broker serves until it stops.
    intact = {each for each, pod in seen.pods.items() if pod.ready}
    intact -= {each for each, claim in seen.claims.items() if claim.lost}
    others = {each for each in seen.serving if _pod_of(each) in intact}
    voters = [each for each in seen.members.values() if each.role == "voter"]
    if 2 * sum(each.node_id in others and not each.pending for each in voters) <= len(voters):
        return "the other voters do not form a majority"
    if not seen.claims[number].loss_accepted:
        for name, partition in seen.partitions.items():
            if number in map(_pod_of, partition.replicas) and others.isdisjoint(partition.in_sync):
                return (
                    f"no other broker has {name} in sync; to give its records up, annotate the"
                    f" claim with {LOST}={ACCEPT_LOSS}"
                )
    return _disruption_blocker(seen) if seen.is_serving(number) else None


def _revive(seen: Observed) -> Step | None:
    if _is_template_suspect(seen):
        return None
    for number, pod in sorted(seen.pods.items()):
        fenced = seen.cluster is not None and not pod.ready and not seen.is_serving(number)
        if _is_restartable(seen, number) and (fenced or not pod.running):
            message = f"broker {number} is down, and gets the new template"
            return Step("Updating", message, Action.DELETE_POD, number)
    return None


def _is_template_suspect(seen: Observed) -> bool:
    """Whether the new pod template is still unproven, and may be worse than the old one."""
    current = [pod for pod in seen.pods.values() if not pod.outdated]
    if any(pod.ready for pod in current):
        return False
    if len(seen.pods) < seen.size or not all(pod.running for pod in current):
        return True
    # If no outdated pod runs at all, the new pods may only lack a quorum.
    return bool(current) and any(pod.outdated and pod.running for pod in seen.pods.values())


def _is_restartable(seen: Observed, number: int) -> bool:
    """Whether a pod is outdated and may restart; a deleted claim lasts only as long as its pod."""
    return seen.pods[number].outdated and not seen.claims.get(number, Claim()).lost


def _finish_drain(seen: Observed) -> Step | None:
    if seen.cluster is None:
        return None
    for number, claim in sorted(seen.claims.items()):
        if claim.draining and number not in seen.brokers:
            message = f"broker {number} was removed; its volume is deleted"
            return Step("Shrinking", message, Action.DISCARD_VOLUME, number)
        # A pod cannot run without its first process: once that is removed, the others follow.
        if claim.draining and number in seen.members and number <= seen.wanted:
            is_cancelled = seen.successor_of(number) is None
            action = Action.UNMARK_CLAIM if is_cancelled else Action.CANCEL_DRAIN
            message = f"the removal of broker {number} is cancelled"
            return Step("Resizing", message, action, number, host_id=_host_of(seen, number))
    return None


def _host_of(seen: Observed, number: int) -> str | None:
    """The host id of a pod, unless its first process is its only one."""
    return next((each.host_id for each in seen.brokers[number] if each.node_id != number), None)


def _drain(seen: Observed) -> Step | None:
    if not seen.surplus:
        return None
    number, brokers = max(seen.surplus), seen.brokers
    leaving, host_id = brokers[number], _host_of(seen, number)
    for each in seen.members.values():
        if host_id and each.host_id == host_id and each not in leaving:
            problem = f"brokers {number} and {each.node_id} share the host_id {host_id}"
            return Step(BLOCKED, f"{problem}: give each pod its own, or remove it manually")
    message = f"moving {_replicas(leaving)} replicas off broker {number}"
    if (chosen := seen.successor_of(number)) is not None:
        # An administrator began the replacement, or the volume is new: annotate the claim.
        is_unmarked = number in seen.claims and not seen.claims[number].draining
        is_partial = any(each.replaced_by < 0 for each in leaving)
        action = Action.DRAIN if is_unmarked or is_partial else Action.NONE
        return Step("Shrinking", message, action, number, chosen, host_id)
    staying = [
        each for each in seen.members.values()
        if each.node_id <= seen.wanted and each.state == "alive"
    ]  # fmt: skip
    if seen.cluster is None or seen.partitions is None or not staying:
        return Step("Waiting", f"no broker can take over from broker {number}")
    is_retiring = any(each.replaced_by >= 0 for each in leaving)
    if is_retiring or any(each.adding or each.removing for each in seen.cluster.troubles):
        return Step("Waiting", "earlier reassignments must finish first")
    for name, partition in seen.partitions.items():
        if len(partition.replicas) > seen.wanted:
            problem = f"{name} has {len(partition.replicas)} replicas"
            return Step(BLOCKED, f"{problem}: lower its replication factor, or keep more brokers")
    # A successor in the same rack keeps each partition's replicas in different racks.
    successor = min(
        staying, key=lambda each: (each.rack != leaving[0].rack, _replicas(brokers[each.node_id]))
    )
    return Step("Shrinking", message, Action.DRAIN, number, successor.node_id, host_id)


def _replicas(members: list[ClusterMember]) -> int:
    return sum(each.replicas for each in members)


def _wait(seen: Observed) -> Step | None:
    blocker = _disruption_blocker(seen)
    if blocker is None:
        return None
    problems = seen.cluster.troubles if seen.cluster else ()
    behind = {
        _pod_of(n)
        for each in problems
        for n in each.replicas
        if n not in each.in_sync + each.adding
    }
    if any(pod.outdated and (n in behind or not pod.ready) for n, pod in seen.pods.items()):
        blocker += "; if an outdated pod causes that, delete the pod"
    return Step("Waiting", blocker)


def _report_loss(seen: Observed) -> Step | None:
    for each in seen.cluster.troubles if seen.cluster else ():
        if each.problem == "offline" and not each.in_sync and seen.serving >= set(each.replicas):
            problem = f"{each.topic}[{each.partition}] has lost its last in-sync replica"
            command = f"streambus cluster elect-unclean {each.topic} {each.partition}"
            return Step(BLOCKED, f"{problem}: restore the topic, or run `{command}`")
    return None


def _report_unset_processes(seen: Observed) -> Step | None:
    for number, members in seen.brokers.items():
        if seen.processes is None and number <= seen.size and len(members) > 1:
            problem = f"the volume of broker {number} has {len(members)} processes"
            return Step(BLOCKED, f"{problem}: set processes, which opens their ports")
    return None


def _disruption_blocker(seen: Observed) -> str | None:
    """Return the reason why no serving broker may be stopped now, if there is one."""
    for number in range(1, seen.size + 1):
        if number not in seen.pods or not seen.pods[number].ready:
            return f"the pod of broker {number} is not ready"
        if seen.cluster and number not in seen.members:
            return f"broker {number} has not joined"
    if seen.cluster is None:
        return f"the cluster does not respond ({seen.silence})"
    for number, member in seen.members.items():
        if member.state not in _SERVING:
            return f"broker {number} is {member.state}"
        if member.pending:
            return f"broker {number}: {member.pending}"
    for failure in seen.cluster.troubles:
        return f"{failure.topic}[{failure.partition}] is {failure.problem.replace('_', ' ')}"
    return None


def _restart(seen: Observed) -> Step | None:
    outdated = [number for number in seen.pods if _is_restartable(seen, number)]
    if not outdated or seen.cluster is None:
        return None
    controller = _pod_of(seen.cluster.controller)
    number = max(outdated, key=lambda each: (each != controller, each))
    return Step("Updating", f"restarting broker {number}", Action.EVICT_POD, number)


def _rebalance(seen: Observed) -> Step | None:
    if seen.balanced_for == seen.wanted or seen.surplus:
        return None
    return Step("Rebalancing", f"spreading replicas over {seen.wanted} brokers", Action.REBALANCE)


def _wait_for_processes(seen: Observed) -> Step | None:
    if seen.cluster is None or seen.processes is None:
        return None
    if seen.processes > 1 and seen.cluster.level < Feature.FAILURE_DOMAINS.level:
        return Step("Waiting", "more processes start once the upgrade is finalized")
    for number, members in seen.brokers.items():
        if number <= seen.size and len(members) != seen.processes:
            change = f"broker {number} is going from {len(members)} to {seen.processes} processes"
            remedy = "see its log" if len(members) > seen.processes else "delete its pod"
            return Step("Resizing", f"{change}; if that stalls, {remedy}")
    return None
