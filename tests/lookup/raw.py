"""Lookups on a simulated cluster, through single requests."""

import asyncio
import functools
from contextlib import suppress
from pathlib import PurePosixPath

from streambus_broker.network.peers import PeerError, connect
from streambus_protocol import (
    ACKS_ALL,
    ErrorCode,
    KeyQuery,
    LookupRequest,
    ProducePartition,
    ProduceRequest,
    api_of,
    encode_batch,
)
from tests.links.sites import TOPIC, Site
from tests.remote.support import brokers

INDEXED = {"key_index": True}
COMPACTED = {
    "key_index": True,
    "cleanup_policy": "compact",
    "max_compaction_lag_ms": 1,
    "delete_retention_ms": 1000,
}
INDEX = "/broker/index"


def leader(site, partition=0, topic=TOPIC):
    state = max((each.node.state for each in brokers(site)), key=lambda each: each.index)
    return state.partition(topic, partition).leader


def broker_of(site, node_id=None):
    return site.machines[node_id or leader(site)].broker


def log_of(site, node_id=None):
    return broker_of(site, node_id).node.logs[TOPIC, 0]


def counters(site, node_id=None):
    return broker_of(site, node_id).lookups.service.counters


def index_files(machine):
    return {path: size for path, size in machine.disk.files().items() if path.startswith(INDEX)}


async def ask(site, request, node_id=None):
    host = site.machines[node_id or leader(site)].name
    link = await connect(host, 9092, cluster_id=None, expect=None, timeout_s=5)
    try:
        return await link.request(request, api_of(type(request)).response, 60)
    finally:
        link.close()


async def attempt(site, *keys, wait_ms=0, node_id=None, partition=0, is_hashed=False):
    """Send one request, and return its results."""
    request = LookupRequest(tuple(KeyQuery(TOPIC, partition, e, is_hashed) for e in keys), wait_ms)
    return (await ask(site, request, node_id or leader(site, partition))).records


async def get(site, *keys, partition=0):
    """The values of keys, after any retries."""
    async with asyncio.timeout(60):
        while True:
            with suppress(PeerError, KeyError):  # the leader is down, or there is none
                found = await attempt(site, *keys, wait_ms=1000, partition=partition)
                errors = [ErrorCode(each.error) for each in found if each.error]
                if not errors:
                    return [each.value for each in found]
                assert all(each.retriable for each in errors), found
            await asyncio.sleep(0.05)


async def leading(site, partition=0):
    """Wait until the elected broker has begun to lead."""
    async with asyncio.timeout(10):
        while True:
            replica = broker_of(site, leader(site, partition)).node.find_replica(TOPIC, partition)
            if replica is not None and replica.leading is not None:
                return
            await asyncio.sleep(0.001)


async def append(site, batch, partition=0):
    await leading(site, partition)
    request = ProduceRequest(ACKS_ALL, 30_000, (ProducePartition(TOPIC, partition, batch),))
    [result] = (await ask(site, request, leader(site, partition))).partitions
    assert not result.error, result


async def put(site, records, partition=0, **options):
    """Write a dictionary of keys and values as one batch."""
    now_ms = site.simulation.wall_clock_ms()
    batch = encode_batch([*records.values()], [*records], base_timestamp_ms=now_ms, **options)
    await append(site, batch, partition)


def numbered(start, stop, value=b"v"):
    return {b"key %d" % number: value for number in range(start, stop)}


async def check_against_replay(site, keys):
    """Compare lookups with the table that a consumer builds."""
    table = {key: value for _, key, value in (await site.records()).values()}
    assert await get(site, *keys) == [table.get(each) for each in keys]
    return table


async def findings(site):
    health = await site.admin.cluster_health()
    found = (*health.problems, *health.warnings)
    return {each.code: each for each in found if each.code.startswith(("index_", "keys_"))}


async def restart(site, node_id, change=lambda _: None, **how):
    """Kill a broker, change its disk, and start it."""
    site.machines[node_id].kill(**how)
    change(site.machines[node_id])
    site.start(node_id)
    await site.ready()


def replace_index(machine, files):
    """Give a stopped broker the files that `copy_index` has returned."""
    for path in index_files(machine):
        machine.disk.unlink(path)
    write_files(machine.disk, files)


def write_files(disk, files):
    for path, content in files.items():
        for folder in map(str, reversed(PurePosixPath(path).parents)):
            if not disk.exists(folder):
                disk.make_directory(folder)
        file = disk.create(path)
        file.append(content)
        file.sync()
        file.close()


def copy_index(machine):
    return {path: machine.disk.content(path) for path in index_files(machine)}


def simulated(brokers=1, config=INDEXED, partitions=1, **settings):
    """Make a test of a coroutine function that takes a `Site` with the topic `TOPIC`."""

    def decorate(story):
        @functools.wraps(story)
        def test():
            site = Site(1, brokers=brokers, **{"retention_check_ms": 500, **settings})

            async def program():
                async with site.connected():
                    await site.admin.create_topic(TOPIC, partitions=partitions, config=config)
                    await asyncio.sleep(0.5)
                    await story(site)
                    assert not any(each.broker.jobs.failing for each in running(site))

            site.run(program)

        del test.__wrapped__  # pytest would take the argument for a fixture
        return test

    return decorate


def running(site):
    return [each for each in site.machines.values() if each.broker]
