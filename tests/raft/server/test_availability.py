"""Each call works, waits, or is refused to its caller alone, whatever the settings."""

from contextlib import suppress
from random import Random

import anyio
import pytest

from streambus_raft import Change, ChangeKind, MemoryLogStorage, TcpOptions, TcpTransport
from streambus_raft.errors import (
    MemberNotReadyError,
    MembershipError,
    ProposalTooLargeError,
    ProposalUnknownError,
    RaftError,
    TransferError,
)
from tests.raft.servers import put, run, run_simulated, running, until

LIMITS = {
    "pre_vote": (True, False),
    "check_quorum": (True, False),
    "priority": (1, 100),
    "heartbeat_ticks": (1, 4),
    "quorum_ticks": (1, 50),
    "storage_stall_ticks": (1, 20),
    "append_bytes_max": (1, 1 << 30),
    "inflight_appends_max": (1, 64),
    "inflight_bytes_max": (1, 1 << 40),
    "command_bytes_max": (150, 1 << 30),
    "uncommitted_bytes_max": (1, 1 << 40),
    "apply_bytes_max": (1, 1 << 40),
    "snapshot_chunk_bytes": (7, 1 << 30),
    "pending_reads_max": (1, 1000),
    "tick_seconds": (0.2,),
}
OPTIONS = {
    "forward": (True, False),
    "snapshot_log_bytes": (0, 1, 500),
    "keep_entries": (0, 1000),
    "patience_ticks": (1, None),
}


def draw(random, choices):
    return {name: random.choice(values) for name, values in choices.items()}


async def random_call(random, server):
    node = random.randint(1, 7)  # 6 and 7 do not exist
    changes = [Change(random.choice(list(ChangeKind)), n) for n in random.sample(range(1, 8), 3)]
    call, *arguments = random.choice(
        [
            (server.add_learner, node),
            (server.promote, node),
            (server.remove, node),
            (server.change_membership, changes),
            (server.change_membership, [Change(ChangeKind.VOTER, node)]),
            (server.transfer_leadership, node),
            (server.take_snapshot,),
            (server.open_session, 1),
            (server.propose_many, [put("a", bytes(10 * node))] * 20),
            (server.propose_in_term, put("a", 1), node),
            (server.read, None),
        ]
    )
    with suppress(RaftError), anyio.move_on_after(random.choice((0.1, 10, 10))):
        await call(*arguments)


@pytest.mark.parametrize("seed", range(20))
def test_random_calls_and_extreme_settings_leave_the_cluster_available(seed):
    random = Random(seed)

    async def test():
        voters = random.randint(1, 3)
        async with running(voters, limits=draw(random, LIMITS), **draw(random, OPTIONS)) as cluster:
            for node in range(voters + 1, 6):
                await cluster.start(node, (), join=True)
            for step in range(12):
                async with anyio.create_task_group() as group:
                    leader = await cluster.leader()
                    for server in (leader, leader, cluster.servers[random.randint(1, 5)]):
                        group.start_soon(random_call, random, server)
                with anyio.fail_after(30):
                    await cluster.run_on_leader(lambda at, n=step: at.propose(put("step", n)))
                    assert await cluster.run_on_leader(lambda at: at.read("step")) == step
            assert not any(each.metrics().failure for each in cluster.servers.values())

    run_simulated(test)


@pytest.mark.parametrize("call", ["remove", "demote", "leave", "add voter", "promote"])
def test_change_that_would_lose_the_quorum_is_refused(call):
    async def test():
        async with running() as cluster:
            leader = await cluster.leader()
            live, dead = set(cluster.servers) - {leader.node_id}
            before, leadership = await leader.add_learner(4), leader.leadership
            await cluster.stop(dead)  # the leader still counts it as active
            change = {
                "remove": Change(ChangeKind.REMOVE, live),
                "demote": Change(ChangeKind.LEARNER, live),
                "leave": Change(ChangeKind.REMOVE, leader.node_id),
                "add voter": Change(ChangeKind.VOTER, 5),
                "promote": Change(ChangeKind.VOTER, 4),
            }[call]
            with pytest.raises(MemberNotReadyError, match=f"node {dead} does not respond"):
                await leader.change_membership([change])
            assert (leader.membership[:4], leader.leadership) == (before[:4], leadership)
            assert dead not in (await leader.remove(dead)).voters

    run_simulated(test)


def test_new_voters_that_the_quorum_needs_catch_up_first():
    async def test():
        async with running(1, limits={"priority": 0}) as cluster:
            for node in (2, 3):
                await cluster.start(node, (), join=True)
            changes = [Change(ChangeKind.VOTER, node) for node in (2, 3)]
            assert (await (await cluster.leader()).change_membership(changes)).voters == (1, 2, 3)

    run_simulated(test)


def test_learner_with_a_replaced_disk_is_not_promoted():
    async def test():
        async with running(1) as cluster:
            leader = await cluster.leader()
            await cluster.start(2, (), join=True)
            await leader.add_learner(2)
            await until(lambda: leader.membership.storage_of(2))
            await cluster.stop(2)
            cluster.storages[2] = MemoryLogStorage(999)
            await cluster.start(2, (), join=True)
            with pytest.raises(MemberNotReadyError, match="remove it, and add it again"):
                await leader.promote(2)
            await leader.remove(2)
            await leader.add_learner(2)
            assert (await leader.promote(2)).voters == (1, 2)

    run_simulated(test)


def test_removed_node_that_keeps_running_does_not_depose_the_leader():
    async def test():
        async with running(limits={"pre_vote": False, "check_quorum": False}) as cluster:
            leader = await cluster.leader()
            await leader.remove((await cluster.follower()).node_id)
            before = leader.leadership
            await anyio.sleep(2)
            assert leader.leadership == before

    run_simulated(test)


@pytest.mark.parametrize("snapshot_log_bytes", [0, 1000])
def test_wrong_addresses_and_a_small_message_limit_over_tcp(snapshot_log_bytes, caplog):
    options = TcpOptions(message_bytes_max=2000)
    links = {n: TcpTransport(n, listen=("127.0.0.1", 0), options=options) for n in (1, 2)}

    async def test():
        sizes = {"snapshot_log_bytes": snapshot_log_bytes, "keep_entries": 0}
        async with running(0, forward=True, limits={"tick_seconds": 0.1}, **sizes) as cluster:
            cluster.make_transport = links.get
            leader, new = await cluster.start(1, [1]), await cluster.start(2, (), join=True)
            await leader.propose_many([put(str(key), bytes(100)) for key in range(100)])
            await leader.add_learner(2)
            assert "cannot reach node 2: its address is unknown" in caplog.text
            links[1].set_peer(2, ("\ud800", 1))  # it cannot be encoded, so there is no lookup
            await until(lambda: "node 2 at" in caplog.text)
            links[1].set_peer(2, ("127.0.0.1", links[2].port))
            await until(lambda: "may lack the address" in links[1].connection_problem(2))
            links[2].set_peer(1, ("127.0.0.1", links[1].port))
            await leader.promote(2)
            session = await new.open_session()
            with pytest.raises(ProposalTooLargeError) as refused:
                await session.propose(put("a", bytes(2000)))
            await session.propose(put("a", bytes(refused.value.bytes_max - 6)))
            assert await new.read(None) == 101

    run(test)


def test_leader_stays_until_its_followers_have_each_others_addresses():
    links = {n: TcpTransport(n, listen=("127.0.0.1", 0)) for n in (1, 2, 3)}

    def connect(sender, receiver):
        links[sender].set_peer(receiver, ("127.0.0.1", links[receiver].port))

    async def test():
        limits = {"tick_seconds": 0.05, "election_ticks": 100}
        async with running(0, limits=limits, patience_ticks=60) as cluster:
            cluster.make_transport = links.get
            leader = await cluster.start(1, [1])
            await leader.wait_for_leader()
            for node in (2, 3):
                await cluster.start(node, (), join=True)
                connect(1, node)
                connect(node, 1)
                await leader.add_learner(node)
                await leader.promote(node)
            connect(3, 2)
            with pytest.raises(MemberNotReadyError, match="no connection with node 3"):
                await leader.remove(1)
            await leader.propose(put("a", 1))
            connect(2, 3)
            await leader.remove(1)
            await cluster.stop(1)
            assert await cluster.run_on_leader(lambda at: at.read("a")) == 1

    run(test)


def test_leader_hands_over_only_to_a_voter_that_reaches_a_majority():
    async def test():
        async with running(5) as cluster:
            leader = await cluster.leader()
            before = leader.leadership
            target, *others = set(cluster.servers) - {leader.node_id}
            for other in others:
                cluster.network.cut(other, target)
            with pytest.raises(TransferError, match="cannot be elected"):
                await leader.transfer_leadership(target)
            leaving = [Change(ChangeKind.LEARNER, n) for n in (leader.node_id, *others[1:])]
            with pytest.raises(MemberNotReadyError, match="cannot be elected"):
                await leader.change_membership(leaving)
            assert leader.leadership == before
            await leader.remove(leader.node_id)
            await cluster.run_on_leader(lambda at: at.propose(put("a", 1)))

    run_simulated(test)


async def expect(error, call, *arguments):
    with pytest.raises(error):
        await call(*arguments)


def test_waiting_promotion_does_not_add_a_removed_learner_again():
    async def test():
        async with running() as cluster:
            leader = await cluster.leader()
            await leader.add_learner(4)
            async with anyio.create_task_group() as group:
                group.start_soon(expect, MembershipError, leader.promote, 4)
                await anyio.sleep(0.1)
                await leader.remove(4)
            assert 4 not in leader.membership.members()

    run_simulated(test)


def test_calls_end_at_a_deposed_leader_that_is_removed():
    async def test():
        async with running() as cluster, anyio.create_task_group() as group:
            old = await cluster.leader()
            await anyio.sleep(0.5)
            cluster.network.isolate(old.node_id)
            group.start_soon(expect, ProposalUnknownError, old.propose, put("a", 1))
            group.start_soon(expect, ProposalUnknownError, old.add_learner, 4)
            await until(lambda: not old.leadership.is_leader)
            await cluster.run_on_leader(lambda at: at.remove(old.node_id))
            cluster.network.heal()

    run_simulated(test, seconds=10)


def test_voters_that_never_campaign_report_it_once(caplog):
    async def test():
        async with running(limits={"priority": 0}):
            await anyio.sleep(10)

    run_simulated(test)
    assert caplog.text.count("voters have priority 0") == 3
