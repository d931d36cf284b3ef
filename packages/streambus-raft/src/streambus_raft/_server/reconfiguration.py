"""Membership changes that wait until the new voters can form a quorum."""

from __future__ import annotations

from contextlib import suppress
from math import ceil
from typing import TYPE_CHECKING, Final

import anyio

from streambus_raft._model.membership import Change, ChangeKind
from streambus_raft.errors import (
    MemberNotReadyError,
    MembershipError,
    MembershipPendingError,
    RaftError,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_raft._core.readiness import ReadinessCheck
    from streambus_raft._event_loop import Waiter
    from streambus_raft._model.membership import Membership
    from streambus_raft._server.engine import Engine
    from streambus_raft._types import NodeId

_CHECK_SECONDS_MIN: Final = 3.0
"""The shortest wait for a member. A transport's reconnect backoff does not shrink with the tick."""


class Reconfiguration:
    """One call of ``RaftServer.change_membership``.

    Args:
        engine: The leader's runtime.
        check_running: Raises if the server has stopped.
        tick_seconds: The length of a tick.
        patience_ticks: How long to wait for another change, or for a member without progress.
    """

    def __init__(
        self,
        engine: Engine,
        check_running: Callable[[], None],
        tick_seconds: float,
        patience_ticks: int,
    ) -> None:
        self._engine = engine
        self._driver = engine.driver
        self._core = engine.driver.core
        self._check_running = check_running
        self._tick_seconds = tick_seconds
        self._patience_ticks = patience_ticks
        self._check_ticks = max(patience_ticks, ceil(_CHECK_SECONDS_MIN / tick_seconds))
        self._staged: list[NodeId] = []
        """New voters that this call has added as learners first."""
        self._members = set(self._core.membership().members())
        """Each node that has been a member during this call."""

    async def run(self, changes: list[Change]) -> Membership:
        """Make the changes; if a member is not ready, remove the learners added for them."""
        try:
            return await self._change(changes)
        except MemberNotReadyError:
            if learners := set(self._staged).intersection(self._core.membership().learners):
                with suppress(RaftError):  # a remaining learner does not affect the quorum
                    await self._change([Change(ChangeKind.REMOVE, each) for each in learners])
            raise

    async def _change(self, changes: list[Change]) -> Membership:
        await self._wait_for_turn()
        while not await self._check_members(changes):
            pass
        waiter: Waiter[Membership] = self._engine.loop.create_waiter()
        self._driver.expect_membership(self._core.propose_membership(changes), waiter)
        return await waiter

    async def _wait_for_turn(self) -> None:
        """Wait until no other change and no leadership transfer is in progress."""
        self._driver.catch_up_ticks()
        deadline = self._driver.ticks + self._patience_ticks
        while True:
            self._check_running()
            try:
                return self._core.check_can_change_membership()
            except MembershipPendingError:
                if self._driver.ticks >= deadline:
                    raise
            await anyio.sleep(self._tick_seconds)

    async def _check_members(self, changes: list[Change]) -> bool:
        """Run one readiness check; return False if it timed out while a member was catching up."""
        check, began = self._core.check_readiness(), self._driver.ticks
        self._engine.signal.set()
        while blockers := self._blockers(check, changes):
            is_late = self._driver.ticks - began >= self._check_ticks
            new = sorted(set(blockers).difference(self._core.membership().members()))
            if new and not self._staged and (is_late or len(new) == len(blockers)):
                self._staged = new
                await self._change([Change(ChangeKind.LEARNER, each) for each in new])
                await self._wait_for_turn()
                return False
            if is_late:
                if any(map(check.is_catching_up, blockers)):
                    return False
                raise MemberNotReadyError(
                    {each: self._explain(each, text) for each, text in blockers.items()}
                )
            await anyio.sleep(self._tick_seconds)
            await self._wait_for_turn()
        return True

    def _blockers(self, check: ReadinessCheck, changes: list[Change]) -> dict[NodeId, str]:
        """Return the nodes to wait for; refuse to promote a node that another call has removed."""
        members = self._core.membership().members()
        self._members.update(members)
        removed = self._members.difference(members)
        for change in changes:
            if change.kind == ChangeKind.VOTER and change.node in removed:
                raise MembershipError(f"node {change.node} was removed before its promotion")
        return check.blockers(changes, self._engine.is_link_down)

    def _explain(self, member: NodeId, problem: str) -> str:
        cause = self._engine.connection_problem(member)
        return f"{problem} ({cause})" if cause else problem
