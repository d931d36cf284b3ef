"""Chooses the next step towards a cluster's desired state. Pure.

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
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from streambus_operator.resources import ACCEPT_LOSS, BLOCKED, LOST, READY

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client import ClusterDescription, ClusterMember, PartitionInfo

_SERVING = ("alive", "maintenance")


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
    """

    wanted: int
    size: int
    balanced_for: int
    pods: Mapping[int, Pod]
    claims: Mapping[int, Claim]
    cluster: ClusterDescription | None
    silence: str = ""
    partitions: Mapping[str, PartitionInfo] | None = None

    @property
    def members(self) -> dict[int, ClusterMember]:
        """The members of the cluster, by node id."""
        return {each.node_id: each for each in self.cluster.members} if self.cluster else {}

    @property
    def serving(self) -> set[int]:
        """Node ids of the members that can take writes."""
        return {number for number, each in self.members.items() if each.state in _SERVING}

    @property
    def surplus(self) -> list[int]:
        """Node ids of the members to remove. Members from outside the StatefulSet stay."""
        last = max([self.size, *self.claims])
        return [number for number in self.members if self.wanted < number <= last]

    @property
    def needs_partitions(self) -> bool:
        """Whether the next step depends on where the replicas are."""
        not_started = self.surplus and self.members[max(self.surplus)].replaced_by < 0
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
    """

    reason: str
    message: str
    action: Action = Action.NONE
    broker: int = 0
    successor: int = 0


def next_step(seen: Observed) -> Step:
    """Apply the rules of this module. A blocked rule does not hold up the rules after it."""
    rules = (
        _resize,
        _replace_volume,
        _revive,
        _finish_drain,
        _drain,
        _report_loss,
        _wait,
        _restart,
        _rebalance,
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
    others = {each for each, pod in seen.pods.items() if pod.ready} & seen.serving
    others -= {each for each, claim in seen.claims.items() if claim.lost}
    voters = [each for each in seen.members.values() if each.role == "voter"]
    if 2 * sum(each.node_id in others and not each.pending for each in voters) <= len(voters):
        return "the other voters do not form a majority"
    if not seen.claims[number].loss_accepted:
        for name, partition in seen.partitions.items():
            if number in partition.replicas and others.isdisjoint(partition.in_sync):
                return (
                    f"no other broker has {name} in sync; to give its records up, annotate the"
                    f" claim with {LOST}={ACCEPT_LOSS}"
                )
    return _disruption_blocker(seen) if number in seen.serving else None


def _revive(seen: Observed) -> Step | None:
    if _is_template_suspect(seen):
        return None
    for number, pod in sorted(seen.pods.items()):
        fenced = seen.cluster is not None and not pod.ready and number not in seen.serving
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
        member = seen.members.get(number)
        if claim.draining and member is None:
            message = f"broker {number} was removed; its volume is deleted"
            return Step("Shrinking", message, Action.DISCARD_VOLUME, number)
        if claim.draining and member is not None and number <= seen.wanted:
            action = Action.CANCEL_DRAIN if member.replaced_by >= 0 else Action.UNMARK_CLAIM
            return Step("Resizing", f"the removal of broker {number} is cancelled", action, number)
    return None


def _drain(seen: Observed) -> Step | None:
    if not seen.surplus:
        return None
    leaving = seen.members[max(seen.surplus)]
    message = f"moving {leaving.replicas} replicas off broker {leaving.node_id}"
    if leaving.replaced_by >= 0:
        # An administrator began the replacement, or the volume is new: annotate the claim.
        claim = seen.claims.get(leaving.node_id)
        action = Action.DRAIN if claim is not None and not claim.draining else Action.NONE
        return Step("Shrinking", message, action, leaving.node_id, leaving.replaced_by)
    staying = [
        each for each in seen.members.values()
        if each.node_id <= seen.wanted and each.state == "alive"
    ]  # fmt: skip
    if seen.cluster is None or seen.partitions is None or not staying:
        return Step("Waiting", f"no broker can take over from broker {leaving.node_id}")
    if any(each.adding or each.removing for each in seen.cluster.troubles):
        return Step("Waiting", "earlier reassignments must finish first")
    for name, partition in seen.partitions.items():
        if len(partition.replicas) > seen.wanted:
            problem = f"{name} has {len(partition.replicas)} replicas"
            return Step(BLOCKED, f"{problem}: lower its replication factor, or keep more brokers")
    # A successor in the same rack keeps each partition's replicas in different racks.
    successor = min(staying, key=lambda each: (each.rack != leaving.rack, each.replicas))
    return Step("Shrinking", message, Action.DRAIN, leaving.node_id, successor.node_id)


def _wait(seen: Observed) -> Step | None:
    blocker = _disruption_blocker(seen)
    if blocker is None:
        return None
    problems = seen.cluster.troubles if seen.cluster else ()
    behind = {n for each in problems for n in each.replicas if n not in each.in_sync + each.adding}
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
    controller = seen.cluster.controller
    number = max(outdated, key=lambda each: (each != controller, each))
    return Step("Updating", f"restarting broker {number}", Action.EVICT_POD, number)


def _rebalance(seen: Observed) -> Step | None:
    if seen.balanced_for == seen.wanted or seen.surplus:
        return None
    return Step("Rebalancing", f"spreading replicas over {seen.wanted} brokers", Action.REBALANCE)
