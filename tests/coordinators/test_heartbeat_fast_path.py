"""The heartbeat fast path responds like the pipeline, and passes unusual heartbeats to it."""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.coordinators import coordinator
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol import ErrorCode, GroupHeartbeatRequest
from tests.broker.raw import RawClient
from tests.broker.requests.test_pipeline import Stage
from tests.cluster.mutant_injection import injected
from tests.coordinators.scenario import GroupScenario
from tests.support.seeded_bugs import Mutant
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

NO_FAST_PATH = Mutant(
    "no-lane",
    "coordinators.group.pending_heartbeats",
    "PendingHeartbeat.is_validated",
    "self.validated_revision == moves",
    "False",
    "",
)
INTERVAL_MS = 20


class Member:
    """The only member of a group, whose last heartbeat took the fast path."""

    def __init__(self, embedded: EmbeddedBroker, client: RawClient, repeats: list[bool]) -> None:
        assert embedded.broker is not None
        self.broker, self.client, self._repeats = embedded.broker, client, repeats
        self._sequences = count(1)
        self._last = GroupHeartbeatRequest(
            "g", "consumer", "m", 0, False, False, None, "c", None, ("t",), (), (), (), True, 0,
            INTERVAL_MS,
        )  # fmt: skip
        wait_until(lambda: not self.beat(joining=True).error, "a coordinator")
        wait_until(lambda: bool(self.beat().gained), "a partition")
        self._last = self._last._replace(held=(self.beat().gained[0].epoch,))
        wait_until(lambda: not self.beat().error and self.took_fast_path, "the lane")

    def beat(self, **changes: Any) -> Any:
        self._repeats.clear()
        request = self._last._replace(**{"sequence": next(self._sequences), **changes})
        return self.client.call(request, 1)

    @property
    def took_fast_path(self) -> bool:
        return any(self._repeats)


@pytest.fixture
def repeats(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each heartbeat that a coordinator was offered, whether it took the fast path."""
    repeat, found = coordinator.Coordinator.repeat, []

    def watched(*arguments: Any) -> bool:
        found.append(repeat(*arguments))
        return found[-1]

    monkeypatch.setattr(coordinator.Coordinator, "repeat", watched)
    return found


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch, repeats: list[bool]) -> Iterator[Member]:
    monkeypatch.setattr(coordinator, "INTERVAL_S", INTERVAL_MS / 1000)
    with EmbeddedBroker() as embedded, RawClient(embedded.address) as client:
        with Admin(embedded.address) as admin:
            admin.create_topic("t")
            admin.reset_group("first", {})  # has the coordination log made
        yield Member(embedded, client, repeats)


def test_run_with_faults_is_the_same_without_the_fast_path(repeats: list[bool]) -> None:
    outcomes = [GroupScenario(seed, 3.0, short=True).run() for seed in (0, 10)]
    assert sum(repeats) > 3
    with injected(NO_FAST_PATH):
        assert [GroupScenario(seed, 3.0, short=True).run() for seed in (0, 10)] == outcomes


def test_unusual_heartbeats_go_through_the_pipeline(member: Member) -> None:
    unusual: list[dict[str, Any]] = [
        {"kind": "other"}, {"sequence": 0}, {"sequence": 1 << 63}, {"sequence": "1"},
        {"member_id": "other"}, {"member_name": "name"}, {"client_id": "other"}, {"rack": "r"},
        {"topics": ("t", "u")}, {"held": ()}, {"returning": (99,)}, {"takes_more": False},
        {"busy_ms": 1.5}, {"wait_max_ms": 0}, {"busy_at": (("t", 0, 0, 1),)}, {"joining": True},
    ]  # fmt: skip
    for changes in unusual:
        member.beat(**changes)
        assert not member.took_fast_path, changes
        wait_until(lambda: not member.beat(busy_ms=7).error and member.took_fast_path, "the lane")
    member.beat(leaving=True)
    assert member.beat().error == ErrorCode.UNKNOWN_MEMBER


def test_rule_change_applies_immediately(member: Member) -> None:
    member.broker.pipeline.set_authorizer(Stage("authorise"))
    assert member.beat().detail == "refused to authorise"
