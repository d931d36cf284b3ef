"""Writes batches into a simulated cluster, and sends it raw requests of both protocols."""

import asyncio
from contextlib import asynccontextmanager

from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.partitions.append import append_internal
from streambus_client import AsyncAdmin
from streambus_protocol import (
    APIS,
    FetchPartition,
    FetchRequest,
    TopicPartition,
    api_of,
    kafka,
)
from streambus_protocol.kafka.messages import fetch as kafka_fetch
from tests.remote.support import brokers, until


def leader(cluster, topic, partition=0):
    for broker in brokers(cluster):
        replica = broker.node.find_replica(topic, partition)
        if replica and replica.leading and not broker.node.is_lease_expired():
            return broker
    return None


def append(cluster, topic, batch, partition=0):
    node = leader(cluster, topic, partition).node
    append_internal(node, node.find_replica(topic, partition), batch)


async def move(cluster, topic, *node_ids):
    """Replace a partition's replicas."""
    async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
        await admin.reassign({TopicPartition(topic, 0): list(node_ids)})

    def holders():
        return {e.node.config.node_id for e in brokers(cluster) if (topic, 0) in e.node.logs}

    await until(lambda: holders() == set(node_ids) and leader(cluster, topic))


async def ask(broker, request):
    response = APIS[api_of(type(request)).key].response
    return await LocalConnection(broker, None, "test").request(request, response)


async def fetch(broker, topic, offset, *, partition=0, bytes_max=1 << 20, wait_ms=0, **options):
    wanted = (FetchPartition(topic, partition, offset, -1, bytes_max),)
    return (await ask(broker, FetchRequest(wait_ms, 1, bytes_max, wanted, **options))).partitions[0]


@asynccontextmanager
async def kafka_connection(broker):
    """Yield a function that sends a Kafka request and returns its response."""
    host, _, port = broker.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))

    async def send(request, version):
        [api] = (
            each for each in kafka.APIS.values() if each.name + "Request" == type(request).__name__
        )
        writer.write(kafka.encode_request(request, version, 1, "test"))
        frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        return kafka.decode_response(api.response, frame, version)[1]

    try:
        yield send
    finally:
        writer.close()


def kafka_fetch_request(topic, offset, last_epoch=-1, **options):
    wanted = kafka_fetch.FetchPartition(
        0, fetch_offset=offset, last_fetched_epoch=last_epoch, partition_max_bytes=1
    )
    topics = (kafka_fetch.FetchTopic(topic, partitions=(wanted,)),)
    return kafka_fetch.FetchRequest(max_wait_ms=5000, min_bytes=1, topics=topics, **options)
