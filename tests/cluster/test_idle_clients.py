"""Idle clients that knew only the first broker continue after the cluster has outlived it."""

import asyncio
from contextlib import ExitStack
from random import Random

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncAdmin, AsyncProducer, Producer
from tests.broker.conftest import config_for
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.cluster.hosts import PORT
from tests.support.waiting import wait_until

WAIT_S_MAX = 60


def test_idle_async_clients_survive_the_first_broker():
    cluster = ScriptedCluster(1, fault_free_shape(voters=1, joined=2))
    first, *joining = cluster.hosts.all
    address = f"{first.name}:{PORT}"

    async def script():
        for host in joining:
            cluster.hosts.kill(host, power_loss=False)
        await cluster.until(lambda: cluster.has_session(1), "the first broker")
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(address, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            await producer.send("t", b"alone")
            for host in joining:
                cluster.hosts.start(host)
            await cluster.ready()
            await asyncio.sleep(10)
            cluster.hosts.kill(first, power_loss=False)
            assert (await producer.send("t", b"after")).offset == 1
            assert (await admin.describe_topic("t")).partitions[0].leader != 1

    cluster.run(script)


@pytest.mark.timeout(300)
def test_idle_blocking_and_kafka_producers_survive_the_first_broker(tmp_path):
    kafka = pytest.importorskip("confluent_kafka")

    def broker(node_id, **more):
        folder = tmp_path / str(node_id)
        return EmbeddedBroker(
            config_for(folder, node_id=node_id, kafka_listen="127.0.0.1:0", **more)
        )

    def write_by_kafka():
        errors = []
        foreign.produce("t", b"x", on_delivery=lambda error, _: errors.append(error))
        foreign.flush(WAIT_S_MAX)
        assert errors == [None]

    def has_grown():
        foreign.poll(0)
        return (
            any(third.kafka_address in each for each in statistics[-1:])
            and len(native._session.cluster.brokers) == 3
            and len(third.broker.quorum.membership.voters) == 3
            and len(admin.describe_topic("t").partitions[0].in_sync) == 3
        )

    statistics = []
    with ExitStack() as stack:
        with broker(1) as first, Admin(first.address) as admin:
            admin.create_topic("t", partitions=1)
            native = stack.enter_context(Producer(first.address))
            native.send("t", b"alone")
            foreign = kafka.Producer(
                {"bootstrap.servers": first.kafka_address, "statistics.interval.ms": 200},
                stats_cb=statistics.append,
                log_level=0,
            )
            write_by_kafka()
            stack.enter_context(broker(2, join=first.address))
            third = stack.enter_context(broker(3, join=first.address))
            wait_until(has_grown, "the clients know three brokers", WAIT_S_MAX)
        write_by_kafka()
        assert native.send("t", b"after").offset >= 3
