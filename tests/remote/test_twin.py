"""After the same seeded operations, a tiered and an untiered topic answer every query alike."""

import asyncio
import os
from random import Random

import pytest

from streambus_broker.log.transactions import TRANSACTIONAL, encode_marker
from streambus_broker.partitions.delete_records import shorten
from streambus_client import AsyncAdmin, AsyncConsumer
from streambus_protocol import (
    EARLIEST,
    LATEST,
    MAX_TIMESTAMP,
    CountMarkersRequest,
    EpochQuery,
    ListOffsetsRequest,
    MarkerQuery,
    OffsetForLeaderEpochRequest,
    OffsetQuery,
    ProducerStamp,
    encode_batch,
    iterate_batches,
)
from streambus_protocol.kafka.messages import offset_for_leader_epoch as kafka_epochs
from tests.remote.reading import (
    append,
    ask,
    fetch,
    kafka_connection,
    kafka_fetch_request,
    leader,
    move,
)
from tests.remote.support import brokers, start_tiering, tiered_cluster, until, until_remote
from tests.support.slices import sliced

TOPICS = ("tiered", "plain")
SEEDS = range(int(os.environ.get("STREAMBUS_TWIN_SEEDS", "6")))
CI_SEEDS = [0, 5]  # moves, and odd timestamps with a local tail
TIMES_MS = 10_000


def random_batches(random, odd_times_ms):
    """Batches with unordered timestamps and offset gaps, in overlapping transactions or in none."""
    sequences = {}
    for _ in range(50):
        count, options = random.randint(1, 4), {}
        if random.random() < 0.2:
            sequences[random.getrandbits(40)] = 0
        if sequences and random.random() < 0.6:
            producer = random.choice(list(sequences))
            if sequences[producer] and random.random() < 0.3:
                del sequences[producer]
                yield encode_marker(producer, 0, 0, commit=random.random() < 0.5, reused=False)
                continue
            stamp = ProducerStamp(producer, 0, sequences[producer])
            options = {"flags": TRANSACTIONAL, "producer": stamp}
            sequences[producer] += count
        elif random.random() < 0.2:
            options = {"offset_deltas": list(range(0, 2 * count, 2))}
        values = [random.randbytes(random.choice([0, 30, 30, 100, 900])) for _ in range(count)]
        if odd_times_ms and random.random() < 0.03:
            yield encode_batch(values, base_timestamp_ms=random.choice(odd_times_ms), **options)
        else:
            deltas = [random.randrange(TIMES_MS) for _ in values]
            yield encode_batch(values, base_timestamp_ms=0, timestamp_deltas=deltas, **options)
    for producer in sequences:
        yield encode_marker(producer, 0, 0, commit=False, reused=False)


async def read_all(broker, topic, offset, end, **options):
    batches = []
    while offset < end:
        found = await fetch(broker, topic, offset, **options)
        assert not found.error, found
        batches += iterate_batches(found.batches)
        reached = max(found.next_offset, batches[-1][0].next_offset if batches else -1)
        assert reached > offset
        offset = reached
    return batches


def leader_log(cluster, topic):
    return leader(cluster, topic).node.logs[topic, 0]


async def answers(cluster, topic, random):
    """Query a topic. Each topic has its own leader epochs, so these are replaced by their ranks."""
    broker, log = leader(cluster, topic), leader_log(cluster, topic)
    start, end, found = log.earliest_offset, log.high_watermark, {}
    offsets = [start, *random.choices(range(start, end), k=12)]
    for committed in (True, False):
        options = {"committed": committed, "bytes_max": random.choice([500, 1 << 20])}
        batches = await read_all(broker, topic, start, end, **options)
        found["all", committed] = [(h.base_offset, bytes(data[12:])) for h, data in batches]
        for replica in brokers(cluster):
            if replica is not broker and (topic, 0) in replica.node.logs:
                assert await read_all(replica, topic, start, end, rack="r", **options) == batches
        for offset in (*offsets, max(0, start - 1), end, end + 1):
            one = await fetch(broker, topic, offset, bytes_max=1, committed=committed)
            found["one", offset, committed] = one._replace(batches=one.batches[12:])
    epochs = sorted({header.leader_epoch for header, _ in batches})
    rank = {epoch: at for at, epoch in enumerate(epochs)}.get

    times_ms = random.choices(range(TIMES_MS * 9 // 10, TIMES_MS), k=12)
    for time_ms in (EARLIEST, LATEST, MAX_TIMESTAMP, 0, TIMES_MS, 1 << 45, *times_ms):
        [one] = (
            await ask(broker, ListOffsetsRequest((OffsetQuery(topic, 0, time_ms),)))
        ).partitions
        found["time", time_ms] = one._replace(leader_epoch=time_ms < 0 or rank(one.leader_epoch))
    for offset in offsets:
        query = MarkerQuery(topic, 0, offset, random.randint(offset, end), ())
        found["markers", offset] = await ask(broker, CountMarkersRequest((query,)))
    request = OffsetForLeaderEpochRequest(tuple(EpochQuery(topic, 0, each) for each in epochs))
    found["epochs"] = [(e[0], rank(e[2]), e[3]) for e in (await ask(broker, request)).partitions]

    async with kafka_connection(broker) as send:
        wanted = tuple(kafka_epochs.OffsetForLeaderPartition(0, -1, each) for each in epochs)
        topics = (kafka_epochs.OffsetForLeaderTopic(topic, wanted),)
        response = await send(kafka_epochs.OffsetForLeaderEpochRequest(topics=topics), 4)
        found["kafka epochs"] = [each.end_offset for each in response.topics[0].partitions]
        for offset in offsets:
            request = kafka_fetch_request(
                topic,
                offset,
                random.choice([-1, random.choice(epochs)]),
                isolation_level=random.randrange(2),
                session_epoch=random.choice([-1, 0]),
            )
            [one] = (await send(request, 12)).responses[0].partitions
            diverging = one.diverging_epoch and one.diverging_epoch.end_offset
            found["kafka", offset] = *one[:5], diverging, one.records[:12], one.records[16:]

    async with AsyncConsumer(
        cluster.address, topic, start="earliest", random=cluster.random
    ) as one:
        found["consumer"] = []
        while records := await one.poll(timeout=1):
            found["consumer"] += [(each.offset, each.value) for each in records]
    return found


@pytest.mark.parametrize("seed", sliced(ci=CI_SEEDS, full=SEEDS))
def test_a_tiered_topic_answers_as_its_untiered_twin(seed, monkeypatch):
    monkeypatch.setattr("streambus_broker.remote.segment.CHUNK_BYTES", 1000)
    monkeypatch.setattr("streambus_broker.remote.manifest.SEGMENTS_MAX", 3)
    random = Random(seed)
    places = [(1, 2, 3), (4, 5, 6)] if seed % 6 in (3, 4) else [(1,), (2,), (3,)]
    cluster = tiered_cluster(
        seed, brokers=places[-1][-1], tier_cache_bytes=random.choice([0, 1 << 20])
    )
    cluster.bucket.answers_s = 0.002
    # A new replica gives missing and future timestamps a new arrival time, so these logs stay.
    odd_times_ms = (-1, 1 << 50) if seed % 3 == 2 else ()

    async def program():
        await start_tiering(cluster)
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            for topic, local_bytes in zip(TOPICS, (seed % 2 * 6000, -1), strict=True):
                config = {"retention_ms": -1, "local_retention_bytes": local_bytes}
                await admin.create_topic(topic, replication_factor=1, config=config)
                await move(cluster, topic, *places[0])
        for step in random.sample(["move", "move", "restart", "delete"], 4):
            log = leader_log(cluster, "tiered")
            before = log.next_offset
            for batch in random_batches(random, odd_times_ms):
                for topic in TOPICS:
                    append(cluster, topic, batch)
            await until_remote(cluster, "tiered", before + 1)
            await asyncio.sleep(2)
            if step == "delete":
                offset = random.randrange(log.local_start_offset)
                for topic in TOPICS:
                    shorten(leader(cluster, topic).node, leader_log(cluster, topic), offset)
            elif step == "move" and not odd_times_ms:
                places.append(places.pop(0))
                for topic in TOPICS:
                    await move(cluster, topic, *places[0])
            else:
                for node_id in places[0]:
                    cluster.kill(node_id)
                    cluster.start(node_id)
                await until(lambda: all(leader(cluster, each) for each in TOPICS))
            await asyncio.sleep(3)  # followers learn the high watermark
            queries = random.random()
            tiered, plain = [await answers(cluster, each, Random(queries)) for each in TOPICS]
            for query, expected in plain.items():
                assert tiered[query] == expected, (step, query)
            assert leader(cluster, "tiered").node.store.remote.read_bytes

    cluster.run(program)
