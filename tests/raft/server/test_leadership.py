"""Leadership: watching, transferring and redirecting, and requests during a change."""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_raft.errors import NotLeaderError, StoppedError, TransferError
from tests.raft.servers import put, run, run_simulated, running, until

if TYPE_CHECKING:
    from streambus_raft import (
        RaftServer,
    )


def test_a_proposal_for_a_term_goes_to_no_other_leader() -> None:
    async def test() -> None:
        async with running(forward=True) as cluster:
            leader, follower = await cluster.leader(), await cluster.follower()
            first = leader.leadership.term
            assert await leader.propose_in_term(put("a", 1), first) == [0, None]
            with pytest.raises(NotLeaderError):
                await follower.propose_in_term(put("a", 2), first)
            cut_off = leader.propose_in_term(put("a", 3), first)
            await leader.transfer_leadership(follower.node_id)
            with pytest.raises(NotLeaderError):
                await cut_off
            await follower.transfer_leadership(leader.node_id)
            with pytest.raises(NotLeaderError):
                await leader.propose_in_term(put("a", 4), first)
            assert await leader.propose_in_term(put("a", 5), leader.leadership.term) == [1, 1]

    run_simulated(test)


def test_watching_leadership_yields_every_change_that_lasts() -> None:
    async def test() -> None:
        async with running() as cluster:
            leader, follower = await cluster.leader(), await cluster.follower()
            async with aclosing(follower.watch_leadership()) as watch:
                assert (await anext(watch)).leader == leader.node_id
                await leader.propose(put("a", 1))
                await leader.transfer_leadership(follower.node_id)
                while not (seen := await anext(watch)).is_leader:
                    pass
                assert seen.leader == follower.node_id
            assert await follower.propose(put("a", 2)) == [1, 1]
            with pytest.raises(TransferError):
                await follower.transfer_leadership(77)

    run_simulated(test)


def test_transfer_is_redirected_cancelled_and_blocks_membership() -> None:
    async def test() -> None:
        async with running(limits={"election_ticks": 100}) as cluster:
            leader = await cluster.leader()
            away, other = (node for node in (1, 2, 3) if node != leader.node_id)
            ended: list[str] = []

            async def hand_over() -> None:
                with pytest.raises(TransferError) as caught:
                    await leader.transfer_leadership(away)
                ended.append(str(caught.value))

            async with anyio.create_task_group() as group:
                cluster.network.isolate(away)
                await leader.propose(put("a", 1))
                group.start_soon(hand_over)
                await until(lambda: leader.metrics().status.transfer_target == away)
                await leader.transfer_leadership(leader.node_id)
                await until(lambda: len(ended) == 1)
                assert await leader.propose(put("a", 2)) == [1, 1], "it leads on"
                group.start_soon(hand_over)
                await until(lambda: leader.metrics().status.transfer_target == away)
                group.start_soon(leader.add_learner, 4)  # waits for the end of the transfer
                await until(lambda: leader.metrics().status.transfer_target == 0)
                await until(lambda: leader.metrics().status.membership.learners == (4,))
                group.start_soon(hand_over)
                await until(lambda: leader.metrics().status.transfer_target == away)
                await leader.transfer_leadership(other)
            assert len(ended) == 3
            assert await cluster.servers[other].propose(put("a", 3)) == [2, 2]

    run_simulated(test)


def test_reads_continue_while_leadership_moves() -> None:
    """Those of the former leader are passed on to the new one."""

    async def test() -> None:
        async with running(limits={"tick_seconds": 0.5}, forward=True) as cluster:
            await cluster.leader()
            answers: list[int] = []

            async def read(server: RaftServer) -> None:
                answers.append(await server.read(None))

            for _ in range(3):
                leader, follower = await cluster.leader(), await cluster.follower()
                await leader.propose(put("a", 1))
                async with anyio.create_task_group() as group:
                    group.start_soon(leader.transfer_leadership, follower.node_id)
                    for server in cluster.servers.values():
                        for _ in range(5):
                            group.start_soon(read, server)
            assert len(answers) == 45
            assert min(answers) >= 1

    run_simulated(test)


def test_a_transfer_ends_with_its_server() -> None:
    async def test() -> None:
        async with running() as cluster:
            leader, follower = await cluster.leader(), await cluster.follower()
            cluster.network.isolate(follower.node_id)
            ended = anyio.Event()

            async def hand_over() -> None:
                with pytest.raises(StoppedError):
                    await leader.transfer_leadership(follower.node_id)
                ended.set()

            async with anyio.create_task_group() as group:
                group.start_soon(hand_over)
                await until(lambda: leader.metrics().status.transfer_target == follower.node_id)
                await cluster.stop(leader.node_id)
                await ended.wait()

    run_simulated(test)


def test_a_heartbeat_round_waits_for_no_further_loop_iteration():
    """On an overloaded broker, a few slow iterations let the leader's lease expire."""
    iterations = 0

    async def test():
        nonlocal iterations
        async with running(clock=lambda: iterations) as cluster:
            leader = await cluster.leader()
            await leader.propose(put("a", 1))
            ages = {}
            while len(ages) < 10:
                await anyio.lowlevel.checkpoint()
                if confirmed := leader.confirmed_at(leader.leadership.term):
                    ages.setdefault(confirmed, iterations - confirmed)
                iterations += 1
            assert min(ages.values()) <= 1  # the responses arrive while the leader still sends

    run(test)
