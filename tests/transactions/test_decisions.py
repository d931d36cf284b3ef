"""A transaction's outcome is not revealed before its coordinator has committed the decision."""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_broker.log.transactions import is_marker
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_protocol import COORDINATION_TOPIC, iterate_batches, transaction_coordinator
from tests.cluster.calm import ScriptedCluster
from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant
from tests.transactions import test_offsets, test_serving

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.broker.raw import RawClient
    from tests.cluster.hosts import Host

EARLY = Mutant(
    "marker-before-decision",
    "coordinators.transactor",
    "TransactionCoordinator._send_markers",
    "if not self._coordinator.has_committed(",
    "if False and (not self._coordinator.has_committed)(",
    "a marker is sent before the decision is committed",
)
LOSER = Mutant(
    "loser-commits",
    "coordinators.transactor",
    "TransactionCoordinator.end",
    "if result.error:",
    "if False:",
    "a member that lost its partition commits its transaction",
)
WITHOUT_OUTCOME = Mutant(
    "offsets-without-outcome",
    "coordinators.transactor",
    "TransactionCoordinator.end",
    "if entries and commit and request.claims:",
    "if entries and request.claims:",
    "offsets count although the transaction was aborted",
)
UNKNOWN = Mutant(
    "unknown-is-empty",
    "coordinators.txn.state",
    "end",
    "if commit and (wrote or transaction_id < latest):",
    "if commit and transaction_id < latest:",
    "the offsets of an aborted transaction that was forgotten count",
)
LATE_ABORT = Mutant(
    "aborts-what-is-committed",
    "coordinators.txn.state",
    "end",
    "if value.state is State.OPEN:",
    "if value.state is State.OPEN or not commit:",
    "an abort comes after the decision to commit, and counts",
)
STUCK = Mutant(
    "stuck-before-marker",
    "requests.fetch",
    "FetchApi.read_partition",
    "batches, NO_REPLICA, next_offset)",
    "batches, NO_REPLICA, -1)",
    "the answer does not say where to go on behind aborted batches",
)

worker = test_offsets.worker


def markers(host: Host) -> int:
    """How many markers a broker has in the partitions of the topic."""
    assert host.node is not None
    logs = [log for (topic, _), log in host.node.logs.items() if topic == "t" and log.next_offset]
    return sum(
        is_marker(header)
        for log in logs
        for header, _ in iterate_batches(
            host.node.store.read(log, 0, 1 << 30, stop_offset=log.next_offset)
        )
    )


def test_a_marker_waits_until_the_decision_is_committed() -> None:
    """The coordinator is cut off from the other brokers, and has the partition on its own disk."""
    cluster = ScriptedCluster(3)
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, batch_bytes_max=200, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=3, replication_factor=1)
            transaction = producer.transaction()
            await transaction.__aenter__()
            for partition in range(3):
                for _ in range(2):  # the first batch leaves when the second one begins
                    await transaction.send("t", bytes(150), partition=partition)
            host = await _coordinator(cluster)
            for other in hosts.all:
                if other is not host:
                    cluster.simulation.network.partition(host.name, other.name)
            ending = asyncio.create_task(transaction.__aexit__(None, None, None))
            await asyncio.sleep(0.6)  # it looks after its transactions each quarter of a second
            assert markers(host) == 0, "nobody else knows of the decision"
            cluster.simulation.network.heal()
            await ending
            await cluster.until(lambda: sum(map(markers, hosts.all)) == 3, "all are told")

    cluster.run(script)


def test_markers_arrive_despite_brief_lease_expiry() -> None:
    """The lease is missing just when the decision is committed, and back before any job looks."""
    cluster = ScriptedCluster(3)
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, batch_bytes_max=200, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=3, replication_factor=1)
            transaction = await producer.transaction().__aenter__()
            for partition in (0, 1, 2) * 2:
                await transaction.send("t", bytes(150), partition=partition)
            broker = (await _coordinator(cluster)).broker
            assert broker is not None
            await asyncio.sleep(1)
            node, coordinators = broker.node, await broker.coordinators.all()
            (coordinator,) = (each for each in coordinators if each.transactor.known.incomplete)
            coordinator.transactor.abort(*coordinator.transactor.known.incomplete)
            lease_s, node.leads_until_s = node.leads_until_s, 0.0
            coordinator.when_committed(lambda _: setattr(node, "leads_until_s", lease_s))
            await cluster.until(lambda: sum(map(markers, hosts.all)) == 3, "the markers")
            await transaction.__aexit__(RuntimeError, RuntimeError(), None)

    cluster.run(script)


async def _coordinator(cluster: ScriptedCluster) -> Host:
    """The coordinator of the open transaction."""
    found: list[int] = []

    def is_open() -> bool:
        found[:] = [
            number
            for host in cluster.hosts.all
            for log in (host.node.logs.values() if host.node else ())
            for number in log.transactions.open
        ]
        return len(found) == 3

    await cluster.until(is_open, "every partition has a record")
    node = cluster.hosts.all[0].node
    assert node is not None
    topic = node.state.topics[COORDINATION_TOPIC]
    return cluster.hosts.hosts[topic.partitions[transaction_coordinator(found[0])].leader]


def test_a_marker_before_its_decision_is_found() -> None:
    with injected(EARLY), pytest.raises(AssertionError, match="nobody else knows"):
        test_a_marker_waits_until_the_decision_is_committed()


@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (LOSER, test_offsets.test_member_that_lost_a_partition_commits_nothing),
        (WITHOUT_OUTCOME, test_offsets.test_an_abort_that_names_offsets_commits_none),
        (UNKNOWN, test_offsets.test_a_transaction_that_wrote_and_is_not_known_commits_no_offsets),
    ],
)
def test_a_seeded_bug_of_offsets_is_found(
    worker: test_offsets.Worker, mutant: Mutant, test: Callable[[test_offsets.Worker], None]
) -> None:
    with injected(mutant), pytest.raises(AssertionError):
        test(worker)


@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (LATE_ABORT, test_serving.test_transaction_outcome_is_final),
        (STUCK, test_serving.test_fetch_of_only_aborted_records_returns_the_next_offset),
    ],
)
def test_a_seeded_bug_of_serving_is_found(
    worker: test_offsets.Worker, mutant: Mutant, test: Callable[[RawClient], None]
) -> None:
    with injected(mutant), pytest.raises(AssertionError):
        test(worker.client)
