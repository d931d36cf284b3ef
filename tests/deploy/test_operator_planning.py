"""The operator's decisions about a cluster, rule by rule."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from streambus_broker.config.processes import process_node_id
from streambus_client import ClusterDescription, ClusterMember, PartitionInfo, PartitionTrouble
from streambus_operator.planning import Action, Claim, Observed, Pod, next_step

UP, OLD = Pod(running=True, ready=True, outdated=False), Pod(True, True, outdated=True)
DOWN, OLD_DOWN = Pod(running=False, ready=False, outdated=False), Pod(False, False, outdated=True)
HANGING = Pod(running=True, ready=False, outdated=False)
ALL_OLD = dict.fromkeys((1, 2, 3), OLD)
FENCED = {"state": "fenced"}
LOST, DRAINING = Claim(lost=True), Claim(draining=True)


def seen(size: int = 3, **changes: Any) -> Observed:
    """A healthy cluster whose controller is broker 3, with changes. A member None is removed."""
    numbers, altered = range(1, size + 1), changes.get("members", {})
    members = tuple(
        replace(
            ClusterMember(
                n, "h", 1, "abc"[n % 3], 1, "alive", "voter" if n < 4 else "learner", 0, 1
            ),
            **altered.get(n, {}),
        )
        for n in numbers
        if altered.get(n, {}) is not None
    )
    replicas = changes.get("replicas", (1, 2, 3))
    in_sync = changes.get("in_sync", replicas)
    problem = "under_replicated" if in_sync else "offline"
    trouble = PartitionTrouble("t", 0, problem, 1, replicas, in_sync, (), ())
    cluster = ClusterDescription("id", 3, 1, 1, members, 1, (trouble,) * (in_sync != replicas))
    found = Observed(
        wanted=changes.get("wanted", size),
        size=size,
        balanced_for=changes.get("balanced_for", size),
        pods=dict.fromkeys(numbers, UP) | changes.get("pods", {}),
        claims=dict.fromkeys(numbers, Claim()) | changes.get("claims", {}),
        cluster=None if changes.get("silent") else cluster,
    )
    partitions = {"t[0]": PartitionInfo(0, 1, 1, replicas, in_sync, 0, 0)}
    return replace(found, partitions=partitions) if found.needs_partitions else found


def second(number):
    return process_node_id(number, 1)


def doubled(size=3, *, processes=2, level=7, members=None, **changes):
    """Like `seen`, with two processes in each pod. The controller is pod 3's second process."""
    found, altered = seen(size, **changes), members or {}
    both = tuple(
        replace(each, **{"node_id": n, "role": role, "host_id": f"host-{pod}"} | altered.get(n, {}))
        for pod, each in found.members.items()
        for n, role in ((pod, each.role), (second(pod), "learner"))
        if altered.get(n, {}) is not None
    )
    cluster = replace(found.cluster, members=both, controller=second(3), level=level)
    return replace(found, cluster=cluster, processes=processes)


LEAVING = {"replaced_by": 1}
STEPS = {
    "restart the controller's pod last": (doubled(pods=ALL_OLD), Action.EVICT_POD, 2),
    "roll back before finalizing": (doubled(pods={1: OLD}, level=6), Action.EVICT_POD, 1),
    "drain a process that was left out": (
        doubled(4, wanted=3, members={4: LEAVING}, claims={4: DRAINING}),
        Action.DRAIN,
        4,
    ),
    "complete a cancellation": (
        doubled(4, members={second(4): LEAVING}, claims={4: DRAINING}),
        Action.CANCEL_DRAIN,
        4,
    ),
    "count the copy of another pod's second process": (
        doubled(claims={2: LOST}, replicas=(2, second(3))),
        Action.DISCARD_VOLUME,
        2,
    ),
    "grow": (seen(wanted=5), Action.RESIZE, 5),
    "rebalance after growing": (seen(4, balanced_for=3), Action.REBALANCE, 0),
    "drain the last broker first": (seen(5, wanted=3), Action.DRAIN, 5),
    "drain a dead broker": (
        seen(4, wanted=3, members={4: FENCED}, pods={4: DOWN}),
        Action.DRAIN,
        4,
    ),
    "drop a removed broker's pod": (seen(5, wanted=3, members={5: None}), Action.RESIZE, 4),
    "give a member its pod back": (replace(seen(4, wanted=3), size=3), Action.RESIZE, 4),
    "delete a drained volume": (seen(claims={4: DRAINING}), Action.DISCARD_VOLUME, 4),
    "empty a removed broker that is wanted again": (
        seen(4, members={4: None}, claims={4: DRAINING}),
        Action.DISCARD_VOLUME,
        4,
    ),
    "cancel": (
        seen(4, members={4: {"replaced_by": 1}}, claims={4: DRAINING}),
        Action.CANCEL_DRAIN,
        4,
    ),
    "unmark after cancelling": (seen(4, claims={4: DRAINING}), Action.UNMARK_CLAIM, 4),
    "restart the controller last": (seen(pods=ALL_OLD), Action.EVICT_POD, 2),
    "go back from a bad image": (seen(pods={2: OLD_DOWN}, silent=True), Action.DELETE_POD, 2),
    "upgrade beside a blocked shrink": (
        seen(4, wanted=3, replicas=(1, 2, 3, 4), pods={1: OLD}),
        Action.EVICT_POD,
        1,
    ),
    "replace a lost volume": (
        seen(claims={2: LOST}, members={2: FENCED}, in_sync=(1, 3)),
        Action.DISCARD_VOLUME,
        2,
    ),
    "accept a loss": (
        seen(claims={2: Claim(lost=True, loss_accepted=True)}, replicas=(2,)),
        Action.DISCARD_VOLUME,
        2,
    ),
    "go back beside a pending pod": (seen(4, pods={2: OLD_DOWN, 4: DOWN}), Action.DELETE_POD, 2),
    "mend a bad first install": (
        seen(pods={1: HANGING, 2: OLD_DOWN, 3: OLD_DOWN}, silent=True),
        Action.DELETE_POD,
        2,
    ),
}
HALTS = {
    "all processes run": (doubled(), "all replicas are in sync"),
    "a second process's last copy": (doubled(claims={2: LOST}, replicas=(second(2),)), "no other"),
    "a second process keeps pod and volume": (
        doubled(4, wanted=3, members={4: None, second(4): LEAVING}, claims={4: DRAINING}),
        "off broker 4",
    ),
    "a second process still serves": (
        doubled(pods={2: HANGING._replace(outdated=True)}, members={2: FENCED}),
        "not ready",
    ),
    "a second process is down": (doubled(pods=ALL_OLD, members={second(1): FENCED}), "is fenced"),
    "a process is retiring": (
        doubled(4, wanted=3, members={second(4): {"replaced_by": 4}}),
        "must finish first",
    ),
    "two pods share a host": (doubled(4, wanted=3, members={1: {"host_id": "host-4"}}), "share"),
    "fewer processes": (doubled(processes=1), "from 2 to 1 processes"),
    "more processes": (doubled(members={second(2): None}), "broker 2 is going from 1 to 2"),
    "processes before finalizing": (doubled(level=6), "finalized"),
    "forgotten processes": (doubled(processes=None), "set processes"),
    "the other copy is lost too": (seen(5, claims={4: LOST, 5: LOST}, replicas=(4, 5)), "no other"),
    "a hanging image spreads no further": (
        seen(pods={1: OLD_DOWN, 2: HANGING, 3: OLD}),
        "not ready",
    ),
    "after an accepted loss": (seen(replicas=(2,), in_sync=()), "elect-unclean t 0"),
    "nothing to do": (seen(), "all replicas are in sync"),
    "an unmarked claim stays": (seen(claims={4: Claim()}), "all replicas are in sync"),
    "no shrinking blindly": (seen(4, wanted=3, claims={4: DRAINING}, silent=True), "not respond"),
    "too many replicas": (seen(4, wanted=3, replicas=(1, 2, 3, 4)), "t[0] has 4 replicas"),
    "ready is not in sync": (
        seen(pods=ALL_OLD, in_sync=(1, 2)),
        "under replicated; if an outdated",
    ),
    "a vote is missing": (seen(pods=ALL_OLD, members={1: {"pending": "to vote"}}), "to vote"),
    "a bad image spreads no further": (seen(pods={1: OLD_DOWN, 2: DOWN, 3: OLD}), "not ready"),
    "the last copy": (seen(claims={2: LOST}, replicas=(2,), pods={2: OLD}), "no other broker has"),
    "the last in sync": (seen(claims={2: LOST}, members={2: FENCED}, in_sync=(2,)), "no other"),
    "a second volume": (seen(claims={2: LOST}, pods={1: DOWN}), "not form a majority"),
    "no discarding blindly": (seen(claims={2: LOST}, silent=True), "not respond"),
}


@pytest.mark.parametrize("case", STEPS)
def test_the_operator_acts(case: str) -> None:
    observed, action, broker = STEPS[case]
    step = next_step(observed)
    assert (step.action, step.broker) == (action, broker)


@pytest.mark.parametrize("case", HALTS)
def test_operator_waits_and_reports_the_reason(case: str) -> None:
    observed, why = HALTS[case]
    step = next_step(observed)
    assert step.action is Action.NONE
    assert why in step.message


def test_a_successor_is_in_the_same_rack() -> None:
    assert next_step(seen(5, wanted=3, members={2: {"replicas": 9}})).successor == 2


def test_only_a_pod_with_several_processes_is_drained_by_host():
    assert next_step(doubled(4, wanted=3))[2:] == (Action.DRAIN, 4, 1, "host-4")
    assert next_step(doubled(4, wanted=3, members={second(4): None})).host_id is None
