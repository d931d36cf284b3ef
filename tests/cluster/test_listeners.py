"""Clients get the addresses of their listener, and are told when those are unreachable."""

import asyncio
import io
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.controller.commands import LEVEL_MAX
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_broker.testing import SimulatedCluster
from streambus_client import Admin, AsyncAdmin, Producer
from streambus_client.errors import ClientError
from streambus_protocol import (
    BrokerStatusRequest,
    DescribeClusterRequest,
    ErrorCode,
    LinkTopicsRequest,
    MetadataRequest,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import describe_cluster, fetch, find_coordinator, metadata
from tests.broker.matrices import diagonal
from tests.broker.raw import RawClient
from tests.releases.archive import shared_prefix
from tests.support.barrier import metadata_barrier
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(400)
ANY = "127.0.0.1:0"
BOTH = {"listeners": f"OUT://{ANY},peers://{ANY}", "inter_broker_listener": "PEERS"}


def addresses(brokers):
    return {f"{each.host}:{each.port}" for each in brokers}


def listed(address):
    with RawClient(address) as client:
        return addresses(client.call(MetadataRequest(None)).brokers)


@contextmanager
def cluster(*settings):
    """Later brokers join through the default listener. Each leads a partition of topic t."""
    with ExitStack() as stack:
        brokers = []
        for node, own in enumerate(settings, 1):
            join = brokers[0].address if brokers else ""
            broker = EmbeddedBroker(node_id=node, join=join, broker_timeout_ms=20_000, **own)
            brokers.append(stack.enter_context(broker))
        wait_until(lambda: len(listed(brokers[0].address)) == len(brokers))
        with Admin(brokers[0].address) as admin:
            admin.create_topic("t", partitions=len(brokers), replication_factor=len(brokers))
        metadata_barrier(*brokers)
        yield brokers


@pytest.fixture(scope="module")
def pair():
    with cluster(BOTH | {"kafka_listen": ANY}, BOTH | {"kafka_listen": ANY}) as brokers:
        yield brokers


def of_listener(brokers, name):
    return [
        {"default": e.address, "kafka": e.kafka_address, **e.listener_addresses}[name]
        for e in brokers
    ]


@pytest.mark.parametrize("name", ["default", "out", "peers"])
def test_native_responses(pair, name):
    expected = of_listener(pair, name)
    for address in expected:
        with RawClient(address) as client:
            for found in (
                client.call(MetadataRequest(("t",))).brokers,
                client.call(DescribeClusterRequest()).members,
                client.call(BrokerStatusRequest(True)).layout.members,
                client.call(LinkTopicsRequest(("t",), "")).brokers,
            ):
                assert addresses(found) == set(expected)
    with Producer(expected[0]) as producer:
        for partition in (0, 1):
            producer.send("t", b"x", partition=partition)


@pytest.mark.parametrize("name", ["default", "out", "kafka"])
def test_kafka_responses(pair, name):
    expected = of_listener(pair, name)
    with KafkaClient(expected[0]) as client:
        found = client.ask(metadata.MetadataRequest(None), 12)
        described = client.ask(describe_cluster.DescribeClusterRequest(), 1)
        assert addresses(found.brokers) == addresses(described.brokers) == set(expected)
        find = find_coordinator.FindCoordinatorRequest(coordinator_keys=tuple("abcdefghijkl"))
        wait_until(lambda: addresses(client.ask(find, 4).coordinators) <= set(expected))
        (topic,) = (each for each in found.topics if each.name == "t")
        wanted = tuple(fetch.FetchPartition(each, partition_max_bytes=100) for each in (0, 1))
        request = fetch.FetchRequest(
            topics=(fetch.FetchTopic(topic_id=topic.topic_id, partitions=wanted),)
        )
        assert addresses(client.ask(request, 16).node_endpoints) == {expected[1]}


def test_brokers_connect_to_the_inter_broker_listener(pair):
    def used(broker):
        connections = list(broker.broker.node.server.connections)
        names = (e.transport.get_extra_info("sockname") for e in connections if e.is_peer)
        return {"{}:{}".format(*name) for name in names if name}

    # The cluster may have only just formed, through the default listener.
    wait_until(lambda: all(used(e) == {e.listener_addresses["peers"]} for e in pair), timeout_s=30)


def test_a_broker_without_the_listener_is_omitted_and_reported():
    with cluster(BOTH, {}) as (first, _):
        out = first.listener_addresses["out"]
        assert listed(out) == {out}
        with RawClient(out) as client, KafkaClient(out) as kafka, Admin(first.address) as admin:
            (topic,) = client.call(MetadataRequest(("t",))).topics
            assert {(e.error, e.leader) for e in topic.partitions} == {
                (0, 1),
                (ErrorCode.LEADER_NOT_AVAILABLE, -1),
            }
            (topic,) = kafka.ask(metadata.MetadataRequest(None), 12).topics
            assert {e.error_code for e in topic.partitions} == {
                0,
                KafkaErrorCode.LISTENER_NOT_FOUND,
            }
            (warning,) = (
                e for e in admin.cluster_health().warnings if e.code == "listener_missing"
            )
        assert warning.brokers == (2,)
        assert "out, peers" in warning.message


def test_unreachable_advertised_addresses_are_named():
    wrong = (BOTH | {"advertised_listeners": f"out://{each}"} for each in local_addresses(2))
    cause = "advertised address of broker . is unreachable from here"
    with cluster(*wrong) as (first, _):
        out = first.listener_addresses["out"]
        with Admin(out) as admin:
            health = admin.cluster_health()
        assert [(e.code, e.brokers) for e in health.problems] == [
            ("address_unreachable", (node,)) for node in (1, 2)
        ]
        assert not health.can_write
        with (
            Producer(out, delivery_timeout_ms=2000) as producer,
            pytest.raises(ClientError, match=cause),
        ):
            producer.send("t", b"x")

        async def create():
            async with AsyncAdmin(out, request_timeout_ms=2000) as admin:
                await admin.create_topic("u")

        with pytest.raises(ClientError, match=cause):
            asyncio.run(create())


def test_an_address_that_two_brokers_advertise_is_named():
    (out,), log = local_addresses(1), io.StringIO()
    cause = f"brokers . and . both advertise {out}"
    copied = BOTH | {"log_stream": log, "advertised_listeners": f"out://{out}"}
    with cluster(copied | {"listeners": f"out://{out},peers://{ANY}"}, copied) as (first, _):
        with Admin(first.address) as admin:
            (led,) = (e.partition for e in admin.describe_topic("t").partitions if e.leader == 2)
        with Producer(out, delivery_timeout_ms=2000) as producer:
            with pytest.raises(ClientError, match=cause):
                producer.send("t", b"x", partition=led)
            with pytest.raises(ClientError, match=cause):
                producer.submit("t", b"x", partition=led).result()
        with Admin(out) as admin:
            assert "broker 1 responds there" in str(admin.cluster_health().problems)
    assert f"brokers 2 and 1 both advertise {out}" in log.getvalue()


def test_listeners_added_during_an_upgrade_are_registered_once_it_is_final(
    tmp_path, tmp_path_factory
):
    earlier = shared_prefix("ef0dfa7e", tmp_path_factory)
    free = local_addresses(6)
    inside, outside = free[:3], free[3:]
    prefixes = {node: [*earlier] for node in (1, 2, 3)}
    processes = ClusterProcesses(str(tmp_path), inside, "t", prefixes=prefixes)
    with ExitStack() as stack:
        stack.callback(processes.stop)
        processes.start()
        admin = stack.enter_context(Admin(processes.address))
        admin.create_topic("t", partitions=3, replication_factor=3)
        for node, address in enumerate(outside, 1):
            processes.servers[node].stop()
            prefixes[node][:] = [
                "env",
                f"STREAMBUS_LISTENERS=out://{address},peers://{ANY}",
                "STREAMBUS_INTER_BROKER_LISTENER=peers",
            ]
            processes.servers[node].start()
            processes.wait_in_sync()
            wait_until(lambda: listed(inside[2]) == set(inside))
        admin.alter_cluster({"level": LEVEL_MAX})
        wait_until(lambda: listed(outside[0]) == set(outside))
        assert listed(inside[0]) == set(inside)
        processes.wait_in_sync()
        program = (
            "from streambus_client import Producer\n"
            f"with Producer({outside[0]!r}) as producer:\n"
            "    print([producer.send('t', b'x', partition=n).offset for n in range(3)])"
        )
        assert subprocess.check_output([*earlier, "python", "-c", program]) == b"[0, 0, 0]\n"


class Replicating(SimulatedCluster):
    """Brokers with an inter-broker listener on ``port``. Those after the founders join."""

    def __init__(self, founders):
        super().__init__(1)
        self.port, self._founders = 7001, self._voters.split(",")[:founders]

    async def _serve(self, machine, random):
        joins = machine.node_id > len(self._founders)
        self._voters = "" if joins else ",".join(self._founders)
        self._settings = {
            "join": self.address.split(",")[0] if joins else "",
            "listeners": f"peers://{machine.name}:{self.port}",
            "inter_broker_listener": "peers",
        }
        await super()._serve(machine, random)


@diagonal
@pytest.mark.parametrize("founders", [1, 3])
@pytest.mark.parametrize(("restarted", "port"), [((1,), 7001), ((1, 2, 3), 7002)])
def test_raft_returns_to_the_inter_broker_listener_even_if_that_moved(founders, restarted, port):
    simulated = Replicating(founders)

    async def program():
        await asyncio.sleep(6)
        simulated.port = port
        for node in restarted:
            simulated.kill(node)
            simulated.start(node)
        await simulated.ready()
        await asyncio.sleep(6)
        for node, machine in simulated.machines.items():
            transport = machine.broker.quorum.transport
            assert {transport.address_of(peer)[1] for peer in {1, 2, 3} - {node}} == {port}

    simulated.run(program, limit_s=100)
