"""A link sent all offsets to their coordinator in one request, which was refused as too large."""

from __future__ import annotations

import asyncio
from itertools import count, islice

from streambus_client import TopicPartition
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from tests.links.sites import LINK, TOPIC, Site

PARTITIONS, GROUPS = 25, 80


def test_offsets_beyond_the_size_of_a_request_are_copied() -> None:
    east = Site(0, brokers=1)
    west = Site(brokers=2, beside=east, request_bytes_max=64 * 1024)

    async def program() -> None:
        async with east.connected(), west.connected():
            await east.admin.create_topic(TOPIC, partitions=PARTITIONS)
            await east.commit("first", 0)
            await west.admin.create_link(LINK, east.address)
            await west.until(lambda status: status.group_count == 1)
            broker = west.machines[1].broker
            assert broker is not None
            shards = broker.node.state.topics[COORDINATION_TOPIC].partitions
            remote = (
                name
                for name in map("group-{}".format, count())
                if shards[coordination_partition(name)].leader != broker.quorum.controller
            )
            names = list(islice(remote, GROUPS))
            offsets = {TopicPartition(TOPIC, each): 0 for each in range(PARTITIONS)}
            await asyncio.gather(*(east.admin.reset_group(name, offsets) for name in names))
            await asyncio.sleep(10)  # virtual time, for several rounds
            copied = {each.name: each.partition_count for each in await west.admin.list_groups()}
            assert copied == {"first": 1} | dict.fromkeys(names, PARTITIONS)
            for machine in west.machines.values():  # the quorum uses the same connection
                assert machine.broker is not None
                assert not machine.broker.node.server.close_counts

    east.run(program, limit_s=600)
